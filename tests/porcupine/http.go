package main

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"syscall"
)

// The HTTP port of one node.
type httpPort struct {
	node int
	// Whether appends and transactions have an idempotency key, and are repeated at another node.
	retries bool
}

type httpRequest struct {
	method         string
	path           string
	body           string
	idempotencyKey string
}

type httpResponse struct {
	err    error
	status int
	header http.Header
	body   []byte
}

func (r httpResponse) isSuccess() bool { return r.err == nil && r.status < http.StatusMultipleChoices }

var httpClient = http.Client{Timeout: callTimeout, Transport: &http.Transport{MaxIdleConnsPerHost: 8}}

func (r httpRequest) sendTo(node int) httpResponse {
	address := fmt.Sprintf("http://127.0.0.1:%d/v1/%s", peerPort(node)+2, r.path)
	outgoing, err := http.NewRequest(r.method, address, strings.NewReader(r.body))
	must(err)

	// Go must not repeat a write by itself: a refusal would hide the first attempt.
	outgoing.GetBody = nil
	if r.idempotencyKey != "" {
		outgoing.Header.Set("Idempotency-Key", r.idempotencyKey)
	}

	incoming, err := httpClient.Do(outgoing)
	if err != nil {
		return httpResponse{err: err}
	}
	defer incoming.Body.Close()

	body, err := io.ReadAll(incoming.Body)
	return httpResponse{err: err, status: incoming.StatusCode, header: incoming.Header, body: body}
}

// Tries the nodes in turn, from `node` on, until an idempotent request succeeds.
func (r httpRequest) insist(node int) []byte {
	var response httpResponse
	await(r.method+" "+r.path, func() bool {
		response = r.sendTo(node)
		node = (node + 1) % nodeCount
		return response.isSuccess()
	})
	return response.body
}

func (httpPort) protocol() string { return "HTTP" }

func (p httpPort) send(name string, in request) reply {
	call := encode(name, in)
	if p.retries && in.Kind.appends() {
		call.idempotencyKey = name + in.Value
	}

	out := decode(name, in.Kind, call.sendTo(p.node))
	if out.Outcome == unknown && call.idempotencyKey != "" {
		if again := decode(name, in.Kind, call.sendTo((p.node+1)%nodeCount)); again.Outcome == done {
			return again
		}
	}
	return out
}

func encode(name string, in request) httpRequest {
	query := url.Values{}
	for condition, number := range conditions(in) {
		query.Set(condition, fmt.Sprint(number))
	}

	switch in.Kind {
	case appendRecord:
		query.Set("stream", name)
		return httpRequest{method: "POST", path: "log?" + query.Encode(), body: in.Value}
	case putKey:
		return httpRequest{method: "PUT", path: "keys/" + name + "?" + query.Encode(), body: in.Value}
	case transact:
		return httpRequest{method: "POST", path: "transactions", body: transactionLines(name, in)}
	case readStream:
		return httpRequest{method: "GET", path: fmt.Sprintf("log?stream=%s&from=%d", name, in.Offset)}
	case getKey:
		return httpRequest{method: "GET", path: "keys/" + name}
	default:
		return httpRequest{method: "GET", path: "locks?prefix=" + name}
	}
}

func decode(name string, k kind, response httpResponse) reply {
	switch {
	case errors.Is(response.err, syscall.ECONNREFUSED):
		return reply{Outcome: refused}
	case response.err != nil:
		return reply{Outcome: unknown, Value: response.err.Error()}
	case !response.isSuccess():
		return failure(k, response.body)
	case k == getKey:
		revision, err := strconv.ParseInt(response.header.Get("Graven-Revision"), 10, 64)
		must(err)
		return reply{Outcome: done, Value: string(response.body), Revision: revision}
	default:
		return success(name, k, response.body)
	}
}

func (p httpPort) acquire(name string) (int64, func() outcome) {
	session := parse(httpRequest{method: "POST", path: "sessions?ttl=" + sessionTTL}.insist(p.node)).Session
	release := func() outcome {
		httpRequest{method: "DELETE", path: fmt.Sprintf("sessions/%d", session)}.insist(p.node)
		return done
	}

	path := fmt.Sprintf("locks/%s?session=%d&wait=1s", name, session)
	claim := httpRequest{method: "POST", path: path}.sendTo(p.node)
	if claim.err != nil || claim.status != http.StatusOK {
		return 0, release
	}
	return parse(claim.body).Fence, release
}
