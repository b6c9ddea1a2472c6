package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"math"
	"net"
	"os"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftwal "github.com/hashicorp/raft-wal"
)

type hashicorpNode struct{ *raft.Raft }

// openHashicorp starts a node on raft-wal, with the largest batches that the library allows, and a
// cache for all entries in flight.
func openHashicorp(place layout) (library, error) {
	settings := raft.DefaultConfig()
	settings.LocalID = raft.ServerID(place.addressOf(place.node))
	settings.Logger = hclog.NewNullLogger()
	settings.NoLegacyTelemetry = true
	settings.BatchApplyCh = true
	settings.MaxAppendEntries = 1024
	settings.SnapshotThreshold = math.MaxUint64
	settings.HeartbeatTimeout = 2 * time.Second
	settings.ElectionTimeout = settings.HeartbeatTimeout
	settings.LeaderLeaseTimeout = settings.HeartbeatTimeout

	directory := place.file("raft-wal")
	if err := os.MkdirAll(directory, 0o700); err != nil {
		return nil, err
	}
	wal, err := raftwal.Open(directory, raftwal.WithLogger(settings.Logger))
	if err != nil {
		return nil, err
	}
	cached, err := raft.NewLogCache(16384, wal)
	if err != nil {
		return nil, err
	}

	streams, err := listenWithTLS(place)
	if err != nil {
		return nil, err
	}
	transport := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream:                  streams,
		Logger:                  settings.Logger,
		MaxPool:                 nodeCount,
		Timeout:                 30 * time.Second,
		MsgpackUseNewTimeFormat: true,
	})

	var voters []raft.Server
	for node := 1; node <= nodeCount; node++ {
		address := place.addressOf(node)
		voters = append(voters, raft.Server{ID: raft.ServerID(address), Address: raft.ServerAddress(address)})
	}
	node, err := raft.NewRaft(settings, hashicorpMachine{}, cached, wal, raft.NewDiscardSnapshotStore(), transport)
	if err != nil {
		return nil, err
	}

	// A node that another one has reached first refuses this, and learns the voters from the log.
	err = node.BootstrapCluster(raft.Configuration{Servers: voters}).Error()
	if errors.Is(err, raft.ErrCantBootstrap) {
		err = nil
	}
	return hashicorpNode{node}, err
}

func (n hashicorpNode) leads() bool                 { return n.State() == raft.Leader }
func (n hashicorpNode) propose(record []byte) error { return n.Apply(record, 0).Error() }

// hashicorpMachine takes entries in batches. No snapshot is ever asked of it.
type hashicorpMachine struct{}

func (hashicorpMachine) Apply(*raft.Log) any                 { return nil }
func (hashicorpMachine) ApplyBatch(batch []*raft.Log) []any  { return make([]any, len(batch)) }
func (hashicorpMachine) Snapshot() (raft.FSMSnapshot, error) { return nil, errors.ErrUnsupported }
func (hashicorpMachine) Restore(io.ReadCloser) error         { return errors.ErrUnsupported }

// tlsStreams connects the nodes with mutual TLS.
type tlsStreams struct {
	net.Listener
	settings *tls.Config
}

func listenWithTLS(place layout) (tlsStreams, error) {
	identity, err := tls.LoadX509KeyPair(place.file("node.crt"), place.file("node.key"))
	if err != nil {
		return tlsStreams{}, err
	}
	authority, err := os.ReadFile(place.authority())
	if err != nil {
		return tlsStreams{}, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)

	settings := &tls.Config{
		Certificates:                []tls.Certificate{identity},
		RootCAs:                     roots,
		ClientCAs:                   roots,
		ClientAuth:                  tls.RequireAndVerifyClientCert,
		DynamicRecordSizingDisabled: true,
	}
	listener, err := tls.Listen("tcp", place.addressOf(place.node), settings)
	return tlsStreams{listener, settings}, err
}

func (s tlsStreams) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: timeout}, Config: s.settings}
	return dialer.Dial("tcp", string(address))
}
