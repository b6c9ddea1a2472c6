package main

import (
	"errors"
	"io"
	"time"

	"github.com/lni/dragonboat/v3"
	"github.com/lni/dragonboat/v3/client"
	"github.com/lni/dragonboat/v3/config"
	"github.com/lni/dragonboat/v3/logger"
	sm "github.com/lni/dragonboat/v3/statemachine"
)

const groupID = 1

type dragonboatNode struct {
	id      uint64
	host    *dragonboat.NodeHost
	user    dragonboat.INodeUser
	session *client.Session
}

// openDragonboat starts a node with the fastest settings for one group: one worker of each kind,
// and no deduplication. Its log is in Pebble, with a write buffer of this size.
func openDragonboat(place layout, bufferBytes uint64) (library, error) {
	for _, part := range []string{"config", "dragonboat", "logdb", "pebblekv", "raft", "raftpb", "rsm", "transport"} {
		logger.GetLogger(part).SetLevel(logger.CRITICAL)
	}

	tuning := config.GetDefaultExpertConfig()
	tuning.LogDB.KVWriteBufferSize = bufferBytes
	tuning.LogDB.Shards = 1
	tuning.Engine.ExecShards = 1
	tuning.Engine.CommitShards = 1
	tuning.Engine.ApplyShards = 1

	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    place.file("dragonboat"),
		RaftAddress:    place.addressOf(place.node),
		RTTMillisecond: 100,
		MutualTLS:      true,
		CAFile:         place.authority(),
		CertFile:       place.file("node.crt"),
		KeyFile:        place.file("node.key"),
		Expert:         tuning,
	})
	if err != nil {
		return nil, err
	}

	members := map[uint64]string{}
	for node := 1; node <= nodeCount; node++ {
		members[uint64(node)] = place.addressOf(node)
	}
	id := uint64(place.node)
	group := config.Config{ClusterID: groupID, NodeID: id, HeartbeatRTT: 1, ElectionRTT: 20}
	newMachine := func(_, _ uint64) sm.IConcurrentStateMachine { return dragonboatMachine{} }
	if err := host.StartConcurrentCluster(members, false, newMachine, group); err != nil {
		return nil, err
	}

	user, err := host.GetNodeUser(groupID)
	return dragonboatNode{id: id, host: host, user: user, session: host.GetNoOPSession(groupID)}, err
}

func (n dragonboatNode) leads() bool {
	leader, hasLeader, err := n.host.GetLeaderID(groupID)
	return err == nil && hasLeader && leader == n.id
}

func (n dragonboatNode) propose(record []byte) error {
	pending, err := n.user.Propose(n.session, record, 30*time.Second)
	if err != nil {
		return err
	}
	defer pending.Release()

	if outcome := <-pending.AppliedC(); !outcome.Completed() {
		return errors.New("dragonboat has not applied a record")
	}
	return nil
}

// dragonboatMachine takes entries in batches. No snapshot is ever asked of it.
type dragonboatMachine struct{}

func (dragonboatMachine) Update(batch []sm.Entry) ([]sm.Entry, error) { return batch, nil }
func (dragonboatMachine) Lookup(any) (any, error)                     { return nil, nil }
func (dragonboatMachine) PrepareSnapshot() (any, error)               { return nil, nil }
func (dragonboatMachine) Close() error                                { return nil }

func (dragonboatMachine) SaveSnapshot(any, io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}

func (dragonboatMachine) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return nil
}
