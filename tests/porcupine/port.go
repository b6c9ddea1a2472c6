package main

import (
	"bytes"
	"encoding/json"
	"time"
)

// Long enough for an election, so that most calls that meet a fault still get an answer.
const callTimeout = 3 * time.Second

// Sessions outlast every round, so only a release ends a hold.
const sessionTTL = "1h"

// A way into the cluster. `name` is that of a round's stream, key and lock.
type port interface {
	protocol() string
	send(name string, in request) reply
	// Returns the fence, or 0 without the lock. In both cases the caller must call `release`.
	acquire(name string) (fence int64, release func() outcome)
}

// The fields of all JSON answers.
type answer struct {
	Name     string
	Leader   string
	Text     string
	Value    string
	First    int64
	Revision int64
	Fence    int64
	Session  int64
	Streams  map[string]answer
	Locks    []answer
	Error    struct {
		Code    string
		Message string
		Outcome outcome
	}
}

func parse(line []byte) answer {
	var parsed answer
	if err := json.Unmarshal(line, &parsed); err != nil {
		fail("%v in the answer %q", err, line)
	}
	return parsed
}

func lines(output []byte) [][]byte {
	return bytes.FieldsFunc(output, func(character rune) bool { return character == '\n' })
}

// Decodes the output of a successful call.
func success(name string, k kind, output []byte) reply {
	out := reply{Outcome: done}
	for _, line := range lines(output) {
		parsed := parse(line)
		switch k {
		case readStream:
			out.Value += parsed.Text
		case showHolder:
			// The command prints one list, and HTTP a line for each lock.
			for _, lock := range append(parsed.Locks, parsed) {
				if lock.Name == name {
					out.Fence = lock.Fence
				}
			}
		case transact:
			out.Offset = parsed.Streams[name].First
			out.Revision = parsed.Revision
		default:
			out = reply{Outcome: done, Value: parsed.Value, Offset: parsed.First, Revision: parsed.Revision}
		}
	}
	return out
}

// Decodes an error object.
func failure(k kind, output []byte) reply {
	problem := parse(output).Error
	switch {
	case problem.Outcome == unknown:
		return reply{Outcome: unknown, Value: problem.Message}
	case problem.Code == "unavailable" || problem.Code == "timeout":
		return reply{Outcome: refused, Value: problem.Message}
	case k == getKey && (problem.Code == "out_of_range" || problem.Code == "not_found"):
		return reply{Outcome: done}
	default:
		return reply{Outcome: outcome(problem.Code), Value: problem.Message}
	}
}

// The conditions of an append or a put. Flags and parameters have the same names.
func conditions(in request) map[string]int64 {
	all := map[string]int64{"expect": in.Offset, "if": in.Revision, "lock": in.Fence}
	for name, number := range all {
		if number == none {
			delete(all, name)
		}
	}
	return all
}

func transactionLines(name string, in request) string {
	record := map[string]any{"stream": name, "text": in.Value}
	if in.Offset != none {
		record["expect"] = in.Offset
	}
	change := map[string]any{"key": name, "value": in.Value}
	if in.Revision != none {
		change["if"] = in.Revision
	}

	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	must(encoder.Encode(record))
	must(encoder.Encode(change))
	if in.Fence != none {
		must(encoder.Encode(map[string]any{"lock": in.Fence}))
	}
	return text.String()
}
