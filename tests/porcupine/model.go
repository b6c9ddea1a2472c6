package main

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"
)

// The sequential specification of one stream, one key and one lock. Transactions and fences tie
// the three together, so they are checked as one object.
var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(before, input, output any) (bool, any) {
		after := before.(state)
		isLegal := after.apply(input.(request), output.(reply))
		return isLegal, after
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %+v", input, output) },
	DescribeState:     func(current any) string { return fmt.Sprintf("%+v", current) },
}

type kind string

const (
	appendRecord kind = "append"
	putKey       kind = "put"
	transact     kind = "transact" // An append and a put.
	readStream   kind = "read"
	getKey       kind = "get"
	acquireLock  kind = "acquire"
	releaseLock  kind = "release"
	showHolder   kind = "holder"
)

var kinds = []kind{appendRecord, putKey, transact, readStream, getKey, acquireLock, releaseLock, showHolder}

func (k kind) appends() bool { return k == appendRecord || k == transact }
func (k kind) puts() bool    { return k == putKey || k == transact }

// An outcome is one of these constants, or an error's code, which the model never accepts.
type outcome string

const (
	done     outcome = "done"
	conflict outcome = "conflict"
	fenced   outcome = "fenced"
	refused  outcome = "refused" // For a reason that says nothing about the state.
	unknown  outcome = "unknown"
)

const (
	// An absent condition, or a number that no client has seen.
	none = -1
	// All values have this size, so a string can hold a stream, and states can be compared.
	valueBytes = 6
	// The return time of a call that may still take effect.
	never = math.MaxInt64
)

type request struct {
	Kind kind
	// The record and the key's value, which no other write has.
	Value string
	// The start of a read, or the offset that an append expects.
	Offset   int64
	Revision int64
	Fence    int64
}

func newRequest(k kind) request {
	return request{Kind: k, Offset: none, Revision: none, Fence: none}
}

type reply struct {
	Outcome outcome
	// The key's value, the concatenated records of a read, or an error's message.
	Value    string
	Offset   int64
	Revision int64
	Fence    int64
}

type state struct {
	records string
	value   string
	// After a put without an answer this is none, until a read shows it.
	revision        int64
	highestRevision int64
	// The holder's fence, or 0.
	holder       int64
	highestFence int64
}

func (s *state) length() int64 { return int64(len(s.records) / valueBytes) }

// Applies a call, and reports whether its reply is possible in this state.
func (s *state) apply(in request, out reply) bool {
	switch in.Kind {
	case readStream:
		return out.Outcome == done && in.Offset <= s.length() && out.Value == s.records[in.Offset*valueBytes:]
	case getKey:
		if s.revision == none && !s.advanceRevision(out.Revision) {
			return false
		}
		return out.Outcome == done && out.Value == s.value && out.Revision == s.revision
	case showHolder:
		return out.Outcome == done && out.Fence == s.holder
	case acquireLock:
		isLegal := s.holder == 0 && out.Fence > s.highestFence
		s.holder = out.Fence
		s.highestFence = out.Fence
		return isLegal
	case releaseLock:
		isLegal := s.holder == in.Fence
		s.holder = 0
		return isLegal
	default:
		return s.write(in, out)
	}
}

func (s *state) write(in request, out reply) bool {
	isFenced := in.Fence != none && in.Fence != s.holder
	hasConflict := in.Offset != none && in.Offset != s.length() || in.Revision != none && in.Revision != s.revision

	switch {
	case out.Outcome == fenced:
		return isFenced
	case out.Outcome == conflict:
		return hasConflict
	case isFenced || hasConflict:
		return out.Outcome == unknown
	case out.Outcome != done && out.Outcome != unknown:
		return false
	}

	if in.Kind.appends() {
		if out.Offset != s.length() {
			return false
		}
		s.records += in.Value
	}
	if !in.Kind.puts() {
		return true
	}

	s.value = in.Value
	s.revision = none
	return out.Outcome == unknown || out.Revision == none || s.advanceRevision(out.Revision)
}

func (s *state) advanceRevision(revision int64) bool {
	isHigher := revision > s.highestRevision
	s.revision = revision
	s.highestRevision = revision
	return isHigher
}

// Prepares a history for the search, whose cost doubles with each write of unknown outcome.
// `records` is the whole stream, read after all other calls, and shows which appends happened.
// Dropping a write hides no fault: a read that has seen its value has no linearization then.
func settle(history []porcupine.Operation, records string) []porcupine.Operation {
	var granted []int64
	for _, call := range history {
		if call.Input.(request).Kind == acquireLock {
			granted = append(granted, call.Output.(reply).Fence)
		}
	}

	var settled []porcupine.Operation
	for _, call := range history {
		in := call.Input.(request)
		out := call.Output.(reply)
		if out.Outcome == unknown {
			call.Return = never
		}

		switch {
		case out.Outcome == refused:
			continue
		case out.Outcome == unknown && in.Kind.appends():
			place := strings.Index(records, in.Value)
			if place < 0 {
				continue
			}
			out = reply{Outcome: done, Offset: int64(place / valueBytes), Revision: none}
		case out.Outcome == unknown && in.Kind != putKey && in.Kind != releaseLock:
			continue
		case in.Kind == showHolder && !slices.Contains(granted, out.Fence):
			// The holder had given up waiting, so none of the recorded holds is in force.
			out.Fence = 0
		}

		call.Output = out
		settled = append(settled, call)
	}
	return settled
}
