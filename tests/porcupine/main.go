// Checks with Porcupine that concurrent calls to real nodes under faults are linearizable.
// See tests/README.md.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/anishathalye/porcupine"
)

// The deadline of every wait. Only a failing run waits this long.
const patience = 3 * time.Minute

func main() {
	duration := flag.Duration("time", 30*time.Second, "how long new rounds begin")
	seed := flag.Int64("seed", rand.Int63(), "decides the faults and the requests, but not their timing")
	isInside := flag.Bool("in-namespace", false, "internal: this process has its own network")
	flag.Parse()
	if flag.NArg() != 1 {
		fail("usage: porcupine [-time 30s] [-seed N] PROGRAM")
	}

	if *isInside {
		run(flag.Arg(0), *seed, *duration)
	} else {
		enterNamespace()
	}
}

// Runs this program again in a new network namespace, if the machine allows that.
func enterNamespace() {
	probe := exec.Command("unshare", "--net", "sh", "-c", "ip link set lo up && nft add table ip probe")
	if output, err := probe.CombinedOutput(); err != nil {
		fmt.Printf("SKIPPED: Porcupine's test needs root, unshare, ip and nft: %v: %s\n", err, output)
		if os.Getenv("GRAVEN_NO_SKIP") == "1" {
			os.Exit(1)
		}
		return
	}

	self, err := os.Executable()
	must(err)
	arguments := append([]string{"unshare", "--net", self, "-in-namespace"}, os.Args[1:]...)
	must(syscall.Exec(probe.Path, arguments, os.Environ()))
}

func run(program string, seed int64, duration time.Duration) {
	home, err := os.MkdirTemp("", "graven-porcupine-")
	must(err)
	fmt.Printf("seed %d; a failure keeps its files in %s\n", seed, home)

	nodes := startCluster(program, filepath.Join(home, "cluster"))
	random := rand.New(rand.NewSource(seed))
	end := time.Now().Add(duration)
	counts := tally{}

	for number := 0; time.Now().Before(end) || number < len(faults) || counts.missing() != ""; number++ {
		if time.Since(end) > patience && counts.missing() != "" {
			fail("no call of this kind has succeeded: %s", counts.missing())
		}

		trouble := faults[number%len(faults)]
		history, records := playRound(nodes, fmt.Sprintf("round-%d", number), trouble, random)
		fmt.Printf("round %d, %s: %d calls\n", number, trouble.name, len(history))
		check(history, records, home)
		counts.add(history)
	}

	nodes.killAll()
	must(os.RemoveAll(home))
	must(json.NewEncoder(os.Stdout).Encode(counts))
	fmt.Println("ok")
}

func check(history []porcupine.Operation, records, home string) {
	verdict, search := porcupine.CheckOperationsVerbose(model, settle(history, records), patience)
	if verdict == porcupine.Ok {
		return
	}

	calls, err := os.Create(filepath.Join(home, "calls.jsonl"))
	must(err)
	for _, call := range history {
		must(json.NewEncoder(calls).Encode(call))
	}
	must(calls.Close())

	page := filepath.Join(home, "history.html")
	must(porcupine.VisualizePath(model, search, page))
	if verdict == porcupine.Unknown {
		fail("the search has not ended within %v; see %s", patience, page)
	}
	fail("the history is not linearizable; see %s", page)
}

// The number of calls by protocol and kind, and then by outcome.
type tally map[string]map[outcome]int

func (t tally) add(history []porcupine.Operation) {
	for _, call := range history {
		row := fmt.Sprintf("%s %s", call.Metadata, call.Input.(request).Kind)
		if t[row] == nil {
			t[row] = map[outcome]int{}
		}
		t[row][call.Output.(reply).Outcome]++
	}
}

// Names a kind of call that has never succeeded, and so is untested. Empty if there is none.
func (t tally) missing() string {
	for _, through := range []port{nativePort{}, httpPort{}} {
		for _, k := range kinds {
			row := fmt.Sprintf("%s %s", through.protocol(), k)
			if k != releaseLock && t[row][done] == 0 {
				return row
			}
		}
	}
	return ""
}

func await(what string, isReached func() bool) {
	deadline := time.Now().Add(patience)
	for !isReached() {
		if time.Now().After(deadline) {
			fail("waited %v for %s", patience, what)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func must(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func fail(format string, arguments ...any) {
	fmt.Printf("FAILED: "+format+"\n", arguments...)
	os.Exit(1)
}
