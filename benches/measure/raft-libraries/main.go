// One node of dragonboat or hashicorp/raft, for `run.py embedding`. It has the same arguments and
// commands as benches/src/bin/embedded.rs, and knows only the call `propose`.
package main

import (
	"bufio"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const nodeCount = 3

// library is a running node whose state machine does nothing.
type library interface {
	leads() bool
	// propose returns when the record is durable on a majority, and applied here.
	propose(record []byte) error
}

// layout locates the files of `graven init`, whose certificates all libraries use.
type layout struct {
	home     string
	node     int
	basePort int
}

func (l layout) file(name string) string {
	return filepath.Join(l.home, "n"+strconv.Itoa(l.node), name)
}

func (l layout) authority() string { return filepath.Join(l.home, "ca.crt") }

func (l layout) addressOf(node int) string {
	return "127.0.0.1:" + strconv.Itoa(l.basePort+10*(node-1))
}

func start(name string, place layout) (library, error) {
	switch name {
	case "dragonboat-8M":
		return openDragonboat(place, 8<<20)
	case "dragonboat-128M":
		return openDragonboat(place, 128<<20)
	case "hashicorp":
		return openHashicorp(place)
	}
	return nil, fmt.Errorf("no library is called %q", name)
}

// recordsPerSecond runs callers that each wait for one record at a time.
func recordsPerSecond(node library, callers, bytes int, duration time.Duration) float64 {
	var answered atomic.Int64
	var isOver atomic.Bool
	var running sync.WaitGroup

	for range callers {
		record := make([]byte, bytes)
		rand.Read(record)
		running.Add(1)
		go func() {
			defer running.Done()
			for !isOver.Load() {
				check(node.propose(record))
				answered.Add(1)
			}
		}()
	}

	began := time.Now()
	time.Sleep(duration)
	rate := float64(answered.Load()) / time.Since(began).Seconds()
	isOver.Store(true)
	running.Wait()
	return rate
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func number(text string) int {
	value, err := strconv.Atoi(text)
	check(err)
	return value
}

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: raft-libraries LIBRARY HOME NODE BASE_PORT")
	}
	node, err := start(os.Args[1], layout{home: os.Args[2], node: number(os.Args[3]), basePort: number(os.Args[4])})
	check(err)

	commands := bufio.NewScanner(os.Stdin)
	for commands.Scan() {
		if commands.Text() == "leads" {
			fmt.Println(node.leads())
			continue
		}

		var callers, bytes, milliseconds int
		_, err := fmt.Sscanf(commands.Text(), "propose %d %d %d", &callers, &bytes, &milliseconds)
		check(err)
		fmt.Println(recordsPerSecond(node, callers, bytes, time.Duration(milliseconds)*time.Millisecond))
	}
}
