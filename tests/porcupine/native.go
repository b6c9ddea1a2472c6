package main

import (
	"bytes"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// The native port, through the command line and so through the Rust client.
type nativePort struct {
	cluster *cluster
	// The node that serves reads of the stream. The client picks one for all other calls.
	node int
}

func (nativePort) protocol() string { return "native" }

func (p nativePort) command(arguments ...string) *exec.Cmd {
	clientFile := filepath.Join(p.cluster.home, "client.toml")
	global := []string{"--json", "--quiet", "--client", clientFile, "--timeout", callTimeout.String()}
	return child(p.cluster.program, append(global, arguments...)...)
}

func (p nativePort) send(name string, in request) reply {
	var flags []string
	for condition, number := range conditions(in) {
		flags = append(flags, fmt.Sprintf("--%s=%d", condition, number))
	}

	var command *exec.Cmd
	switch in.Kind {
	case appendRecord:
		command = p.command(append([]string{"append", "--acks", "--stream", name}, flags...)...)
		command.Stdin = strings.NewReader(in.Value)
	case putKey:
		command = p.command(append([]string{"key", "put", name, in.Value}, flags...)...)
	case transact:
		command = p.command("transact")
		command.Stdin = strings.NewReader(transactionLines(name, in))
	case readStream:
		from := fmt.Sprint(in.Offset)
		command = p.command("read", "--linearizable", "--stream", name, "--from", from, "--node", nodeName(p.node))
	case getKey:
		command = p.command("key", "get", name)
	case showHolder:
		command = p.command("lock", "list")
	}

	var stderr bytes.Buffer
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		return failure(in.Kind, stderr.Bytes())
	}
	return success(name, in.Kind, output)
}

func (p nativePort) acquire(name string) (int64, func() outcome) {
	const holdUntilEndOfInput = "echo $GRAVEN_FENCE; exec cat"
	command := p.command("lock", name, "--ttl", sessionTTL, "--wait=2s", "--", "sh", "-c", holdUntilEndOfInput)
	input, err := command.StdinPipe()
	must(err)
	output, err := command.StdoutPipe()
	must(err)
	must(command.Start())

	// Without the lock there is no output, and the fence stays 0.
	var fence int64
	_, _ = fmt.Fscanln(output, &fence)

	return fence, func() outcome {
		must(input.Close())
		// The exit status is that of `cat`, and does not say whether the release has arrived.
		_ = command.Wait()
		return unknown
	}
}
