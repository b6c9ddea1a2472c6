package main

import (
	"fmt"
	"math/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	// Acknowledged writes before, during and after a fault. A slow host so has longer rounds
	// instead of empty ones.
	writesPerPhase = 10
	// The most puts in flight or of unknown outcome. Each can double the cost of the search.
	maxOpenPuts = 6
)

// Concurrent calls on a new stream, key and lock, around one fault.
type round struct {
	name     string
	began    time.Time
	isOver   atomic.Bool
	serial   atomic.Int64
	writes   atomic.Int64
	openPuts atomic.Int64

	// Numbers from the latest answers, which later requests use as conditions.
	length   atomic.Int64
	revision atomic.Int64
	fence    atomic.Int64

	mutex   sync.Mutex
	history []porcupine.Operation
}

// Runs a round, and returns its calls and the final content of its stream.
func playRound(nodes *cluster, name string, trouble fault, random *rand.Rand) ([]porcupine.Operation, string) {
	httpRequest{method: "PUT", path: "stream/" + name}.insist(0)
	r := &round{name: name, began: time.Now()}
	r.fence.Store(none)

	var running sync.WaitGroup
	clients := r.newClients(nodes, random)
	for _, each := range clients {
		running.Add(1)
		go func() {
			defer running.Done()
			each.run()
		}()
	}

	r.awaitWrites("before the " + trouble.name)
	trouble.inject(nodes, pickVictim(random))
	time.Sleep(time.Duration(random.Intn(1500)) * time.Millisecond)
	r.awaitWrites("during the " + trouble.name)
	nodes.heal()
	r.awaitWrites("after the " + trouble.name)

	r.isOver.Store(true)
	watchdog := time.AfterFunc(patience, func() { fail("a call has not returned") })
	running.Wait()
	watchdog.Stop()

	var whole reply
	for node := range nodeCount {
		auditor := client{round: r, id: len(clients), port: httpPort{node: node}}
		await("the final reads at "+nodeName(node), func() bool {
			key := auditor.call(newRequest(getKey))
			whole = auditor.call(request{Kind: readStream})
			return key.Outcome == done && whole.Outcome == done
		})
	}
	return r.history, whole.Value
}

// Picks a node, mostly the leader.
func pickVictim(random *rand.Rand) int {
	victim := random.Intn(nodeCount)
	if random.Intn(4) == 0 {
		return victim
	}

	leader := parse(httpRequest{method: "GET", path: "status"}.insist(victim)).Leader
	for node := range nodeCount {
		if nodeName(node) == leader {
			return node
		}
	}
	return victim
}

func (r *round) newClients(nodes *cluster, random *rand.Rand) []*client {
	var clients []*client
	add := func(through port, pause time.Duration, choices ...kind) {
		own := rand.New(rand.NewSource(random.Int63()))
		clients = append(clients, &client{
			round: r, id: len(clients), port: through, random: own, pause: pause, choices: choices,
		})
	}

	for node := range nodeCount {
		// A client that only reads keeps asking a node at which all writers are stuck.
		add(httpPort{node: node}, 60*time.Millisecond, readStream, getKey, showHolder)
		add(httpPort{node: node}, 100*time.Millisecond, appendRecord, putKey, transact)
		add(httpPort{node: node, retries: true}, 200*time.Millisecond, appendRecord, transact, acquireLock)

		native := nativePort{cluster: nodes, node: node}
		add(native, 400*time.Millisecond, appendRecord, putKey, transact, readStream, getKey, showHolder, acquireLock)
	}
	return clients
}

func (r *round) awaitWrites(when string) {
	goal := r.writes.Load() + writesPerPhase
	await("writes "+when, func() bool { return r.writes.Load() >= goal })
}

func (r *round) now() int64 { return int64(time.Since(r.began)) }

// A caller with one request at a time.
type client struct {
	*round
	id     int
	port   port
	random *rand.Rand
	// The longest pause between two steps.
	pause   time.Duration
	choices []kind
}

func (c *client) run() {
	for !c.isOver.Load() {
		switch k := c.choices[c.random.Intn(len(c.choices))]; k {
		case acquireLock:
			c.hold()
		case appendRecord, putKey, transact:
			c.write(k)
		default:
			c.read(k)
		}
		time.Sleep(time.Duration(c.random.Int63n(int64(c.pause))))
	}
}

func (c *client) read(k kind) {
	in := newRequest(k)
	if k == readStream {
		in.Offset = max(0, c.length.Load()-c.random.Int63n(4))
	}

	if out := c.call(in); k == getKey && out.Outcome == done {
		c.revision.Store(out.Revision)
	}
}

func (c *client) write(k kind) {
	if k == putKey && c.openPuts.Add(1) > maxOpenPuts {
		c.openPuts.Add(-1)
		return
	}

	out := c.call(c.drawWrite(k))
	if k == putKey && out.Outcome != unknown {
		c.openPuts.Add(-1)
	}
	if out.Outcome != done {
		return
	}

	c.writes.Add(1)
	if k.puts() {
		c.revision.Store(out.Revision)
	}
	if k.appends() {
		c.length.Store(out.Offset + 1)
	}

	// A node that acknowledges a write before it can show it is stale only for a moment.
	if c.random.Intn(3) == 0 {
		if k.puts() {
			c.read(getKey)
		} else {
			c.read(readStream)
		}
	}
}

func (c *client) drawWrite(k kind) request {
	in := newRequest(k)
	in.Value = fmt.Sprintf("v%0*d", valueBytes-1, c.serial.Add(1))

	if k.appends() && c.random.Intn(4) == 0 {
		in.Offset = c.length.Load()
	}
	if k.appends() && c.random.Intn(4) == 0 {
		in.Fence = c.fence.Load()
	}
	if k.puts() && c.random.Intn(3) == 0 {
		in.Revision = c.revision.Load()
	}
	return in
}

// Holds the lock for one write. All clients use its fence, also after the release.
func (c *client) hold() {
	began := c.now()
	fence, release := c.port.acquire(c.name)
	if fence == 0 {
		release()
		return
	}

	c.record(began, newRequest(acquireLock), reply{Outcome: done, Fence: fence})
	c.fence.Store(fence)
	c.write(appendRecord)

	began = c.now()
	c.record(began, request{Kind: releaseLock, Fence: fence}, reply{Outcome: release()})
}

func (c *client) call(in request) reply {
	began := c.now()
	out := c.port.send(c.name, in)
	c.record(began, in, out)
	return out
}

func (c *client) record(began int64, in request, out reply) {
	call := porcupine.Operation{
		ClientId: c.id, Input: in, Call: began, Output: out, Return: c.now(), Metadata: c.port.protocol(),
	}

	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.history = append(c.history, call)
}
