// The mode `copy` of franz-go and Sarama.
package main

import (
	"log"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
)

func copyFranz() {
	session := must(kgo.NewGroupTransactSession(kgo.SeedBrokers(seeds...), kgo.TransactionalID(topic),
		kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic), kgo.DefaultProduceTopic(argument),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.SessionTimeout(6*time.Second),
		kgo.HeartbeatInterval(time.Second)))
	// Fences the last instance, whose transaction would otherwise hold back the offsets until its timeout.
	_, _, err := session.Client().ProducerID(running)
	check(err)
	// An abort rewinds the consumer, so the next transaction has the same records.
	for turn := 0; running.Err() == nil; turn++ {
		fetches := session.PollRecords(running, 50)
		check(session.Begin())
		promise := kgo.AbortingFirstErrPromise(session.Client())
		fetches.EachRecord(func(r *kgo.Record) { session.Produce(running, kgo.SliceRecord(r.Value), promise.Promise()) })
		must(session.End(running, kgo.TransactionEndTry(promise.Err() == nil && turn%3 > 0)))
	}
}

func copySarama() {
	sarama.Logger = log.Default()
	config := sarama.NewConfig()
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	config.Producer.Transaction.ID, config.Producer.Return.Successes, config.Producer.Retry.Max = topic, true, 300
	config.Consumer.Offsets.Initial, config.Consumer.Offsets.AutoCommit.Enable = sarama.OffsetOldest, false
	config.Consumer.Group.Session.Timeout, config.Consumer.Group.Heartbeat.Interval = 6*time.Second, time.Second
	handler := &copier{producer: must(sarama.NewSyncProducer(seeds, config))}
	group := must(sarama.NewConsumerGroup(seeds, topic, config))
	for running.Err() == nil {
		log.Print("session ended: ", group.Consume(running, []string{topic}, handler))
	}
}

type copier struct {
	member
	turn     sync.Mutex
	producer sarama.SyncProducer
}

func (c *copier) ConsumeClaim(_ sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for m := range claim.Messages() {
		c.turn.Lock()
		if m.Offset%10 == 0 {
			c.send("aborted")
			check(c.producer.AbortTxn())
		}
		c.send(string(m.Value))
		check(c.producer.AddMessageToTxn(m, topic, nil))
		check(c.producer.CommitTxn())
		c.turn.Unlock()
	}
	return nil
}

func (c *copier) send(value string) {
	check(c.producer.BeginTxn())
	_, _, err := c.producer.SendMessage(&sarama.ProducerMessage{Topic: argument, Value: sarama.StringEncoder(value)})
	check(err)
}
