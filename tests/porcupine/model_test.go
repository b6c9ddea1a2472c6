package main

import (
	"testing"

	"github.com/anishathalye/porcupine"
)

type step struct {
	in  request
	out reply
}

const first, second = "v00001", "v00002"

func write(k kind, value string, out reply) step {
	in := newRequest(k)
	in.Value = value
	return step{in, out}
}

func read(records string) step {
	return step{request{Kind: readStream}, reply{Outcome: done, Value: records}}
}

func get(value string, revision int64) step {
	return step{newRequest(getKey), reply{Outcome: done, Value: value, Revision: revision}}
}

func acquire(fence int64) step {
	return step{newRequest(acquireLock), reply{Outcome: done, Fence: fence}}
}

func release(fence int64) step {
	return step{request{Kind: releaseLock, Fence: fence}, reply{Outcome: done}}
}

// Checks calls that follow each other. The last read has the whole stream.
func isLinearizable(steps []step) bool {
	var history []porcupine.Operation
	records := ""
	for number, next := range steps {
		began := int64(2 * number)
		history = append(history, porcupine.Operation{Input: next.in, Call: began, Output: next.out, Return: began + 1})
		if next.in.Kind == readStream {
			records = next.out.Value
		}
	}
	return porcupine.CheckOperations(model, settle(history, records))
}

func TestAnomaliesAreRejected(t *testing.T) {
	stored := reply{Outcome: done, Revision: 1}
	lost := reply{Outcome: unknown}
	underLock := write(appendRecord, first, stored)
	underLock.in.Fence = 1
	ifNew := write(putKey, second, reply{Outcome: done, Revision: 2})
	ifNew.in.Revision = 0

	for name, steps := range map[string][]step{
		"stale read":          {write(appendRecord, first, stored), read(""), read(first)},
		"stale key":           {write(putKey, first, stored), get("", 0)},
		"stale holder":        {acquire(1), {newRequest(showHolder), reply{Outcome: done}}},
		"refused but stored":  {write(appendRecord, first, reply{Outcome: refused}), read(first)},
		"stored twice":        {write(appendRecord, first, lost), read(first + first)},
		"read and then lost":  {write(appendRecord, first, lost), read(first), read("")},
		"half a transaction":  {write(transact, first, lost), read(first), get("", 0)},
		"lost update":         {write(putKey, first, stored), ifNew},
		"groundless conflict": {write(putKey, first, reply{Outcome: conflict})},
		"two holders":         {acquire(1), acquire(2)},
		"repeated fence":      {acquire(1), release(1), acquire(1)},
		"write after release": {acquire(1), release(1), underLock},
	} {
		if isLinearizable(steps) {
			t.Errorf("%s is accepted", name)
		}
	}
}

func TestUnknownWriteHappensLateOrNever(t *testing.T) {
	for _, k := range []kind{putKey, transact} {
		steps := []step{write(k, first, reply{Outcome: unknown}), get("", 0), read("")}
		if !isLinearizable(steps) {
			t.Errorf("a %s that never happens is rejected", k)
		}

		steps = append(steps, get(first, 7))
		if k.appends() {
			steps = append(steps, read(first))
		}
		if !isLinearizable(steps) {
			t.Errorf("a late %s is rejected", k)
		}
	}
}
