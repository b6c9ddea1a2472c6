// The adapters of franz-go and Sarama: client LIBRARY BOOTSTRAP MODE TOPIC ARGUMENT.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	seeds                 = strings.Split(os.Args[2], ",")
	mode, topic, argument = os.Args[3], os.Args[4], os.Args[5]
	partitions, _         = strconv.Atoi(argument)
	running, stop         = context.WithCancel(context.Background())
)

func main() {
	if mode != "produce" {
		go func() { io.Copy(io.Discard, os.Stdin); stop() }()
	}
	if mode == "copy" {
		map[string]func(){"franz-go": copyFranz, "sarama": copySarama}[os.Args[1]]()
		return
	}
	map[string]func(){"franz-go": runFranz, "sarama": runSarama}[os.Args[1]]()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }

func eachRecord(send func(key, value string)) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), " ")
		send(key, value)
	}
}

func runFranz() {
	if mode == "produce" {
		codec := map[string]kgo.CompressionCodec{"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(),
			"snappy": kgo.SnappyCompression(), "lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression()}[argument]
		client := must(kgo.NewClient(kgo.SeedBrokers(seeds...), kgo.DefaultProduceTopic(topic),
			kgo.ProducerBatchCompression(codec)))
		eachRecord(func(key, value string) {
			client.Produce(running, kgo.KeyStringRecord(key, value), func(_ *kgo.Record, err error) { check(err) })
		})
		check(client.Flush(running))
		return
	}
	options := []kgo.Opt{kgo.SeedBrokers(seeds...), kgo.ConsumeTopics(topic)}
	if mode == "group" {
		options = append(options, kgo.ConsumerGroup(argument))
	}
	client := must(kgo.NewClient(options...))
	defer client.Close()
	for running.Err() == nil {
		fetches := client.PollFetches(running)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(r *kgo.Record) { fmt.Println(r.Partition, r.Offset, string(r.Value)) })
	}
}

func runSarama() {
	sarama.Logger = log.Default()
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	switch mode {
	case "produce":
		// Sarama demands these three settings together.
		config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
		// The default of 3 retries in 300 ms outlasts no election, in Kafka either.
		config.Producer.Retry.Max = 300
		check(config.Producer.Compression.UnmarshalText([]byte(argument)))
		config.Producer.Return.Successes = true
		producer := must(sarama.NewAsyncProducer(seeds, config))
		var unanswered sync.WaitGroup
		go func() {
			for range producer.Successes() {
				unanswered.Done()
			}
		}()
		go func() {
			eachRecord(func(key, value string) {
				unanswered.Add(1)
				producer.Input() <- &sarama.ProducerMessage{Topic: topic,
					Key: sarama.StringEncoder(key), Value: sarama.StringEncoder(value)}
			})
			// A producer that is closing gives up a batch instead of retrying it at the next leader.
			unanswered.Wait()
			producer.AsyncClose()
		}()
		for err := range producer.Errors() {
			log.Fatal(err)
		}
	case "assign":
		consumer := must(sarama.NewConsumer(seeds, config))
		for partition := range int32(partitions) {
			go func() {
				for m := range must(consumer.ConsumePartition(topic, partition, 0)).Messages() {
					fmt.Println(m.Partition, m.Offset, string(m.Value))
				}
			}()
		}
		<-running.Done()
	case "group":
		group := must(sarama.NewConsumerGroup(seeds, argument, config))
		defer group.Close()
		for running.Err() == nil {
			log.Print("session ended: ", group.Consume(running, []string{topic}, member{}))
		}
	}
}

type member struct{}

func (member) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (member) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (member) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for m := range claim.Messages() {
		fmt.Println(m.Partition, m.Offset, string(m.Value))
		session.MarkMessage(m, "")
	}
	return nil
}
