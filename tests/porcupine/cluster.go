package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
)

const nodeCount = 3

// Real nodes on the loopback device of this process's own network namespace.
type cluster struct {
	program string
	home    string
	// The process of each node, or nil after a kill.
	nodes [nodeCount]*exec.Cmd
}

func nodeName(node int) string { return fmt.Sprintf("n%d", node+1) }
func peerPort(node int) int    { return 5470 + 10*node }

func startCluster(program, home string) *cluster {
	arguments := []string{
		"init", "--dir", home, "--set=http.plain=true", "--set=wal.segment_bytes=1M",
		"--set=raft.election_ms=500", "--set=raft.heartbeat_ms=100",
	}
	for node := range nodeCount {
		arguments = append(arguments, fmt.Sprintf("--node=%s=127.0.0.1:%d", nodeName(node), peerPort(node)))
	}
	mustRun(program, arguments...)

	mustRun("ip", "link", "set", "lo", "up")
	mustRun("nft", "add table ip faults; add chain ip faults cuts { type filter hook input priority 0; }")

	started := &cluster{program: program, home: home}
	started.heal()
	return started
}

// Ends all faults.
func (c *cluster) heal() {
	mustRun("nft", "flush chain ip faults cuts")

	for node, running := range c.nodes {
		if running == nil {
			c.start(node)
		} else {
			must(running.Process.Signal(syscall.SIGCONT))
		}
	}
}

func (c *cluster) start(node int) {
	directory := filepath.Join(c.home, nodeName(node))
	output, err := os.OpenFile(directory+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	must(err)
	defer output.Close()

	c.nodes[node] = child(c.program, "start", "--config", filepath.Join(directory, "graven.toml"))
	c.nodes[node].Stderr = output
	must(c.nodes[node].Start())
}

func (c *cluster) kill(node int) {
	victim := c.nodes[node]
	c.nodes[node] = nil
	must(victim.Process.Kill())

	ended := victim.Wait()
	if victim.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		fail("%s has ended by itself: %v", nodeName(node), ended)
	}
}

func (c *cluster) killAll() {
	for node := range nodeCount {
		c.kill(node)
	}
}

func (c *cluster) pause(node int) {
	must(c.nodes[node].Process.Signal(syscall.SIGSTOP))
}

// Drops the packets from a node's peers. Clients still reach it.
func (c *cluster) deafen(node int) {
	mustRun("nft", fmt.Sprintf("add rule ip faults cuts udp dport %d drop", peerPort(node)))
}

// Also drops the packets to its peers.
func (c *cluster) isolate(node int) {
	c.deafen(node)
	mustRun("nft", fmt.Sprintf("add rule ip faults cuts udp sport %d drop", peerPort(node)))
}

type fault struct {
	name   string
	inject func(c *cluster, node int)
}

// Each of these leaves a majority that can commit.
var faults = []fault{
	{"partition", (*cluster).isolate},
	{"kill", (*cluster).kill},
	{"pause", (*cluster).pause},
	{"one-way partition", (*cluster).deafen},
	{"restart of all", func(c *cluster, _ int) {
		c.killAll()
		c.heal()
	}},
}

// A command that ends with this process.
func child(program string, arguments ...string) *exec.Cmd {
	command := exec.Command(program, arguments...)
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func mustRun(program string, arguments ...string) {
	if output, err := child(program, arguments...).CombinedOutput(); err != nil {
		fail("%s %v: %v: %s", program, arguments, err, output)
	}
}
