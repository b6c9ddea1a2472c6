// The load of benches/src/bin/graven-readers.rs for NATS JetStream, with the same output.
//
// The streams of a load are subjects of one JetStream stream. Each reader is an ordered consumer
// with default options, and has its own connection to the stream's leader. The servers must be
// named after their ports, and the working directory must contain cert.pem and key.pem.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	usage       = "usage: write NAME STREAMS RECORDS RATE, or read NAME STREAMS RECORDS READERS"
	firstPort   = "4221"
	recordBytes = 256
	// The limit for unacknowledged appends, and for connections that are being opened.
	maxInFlight = 64
	// The time after which a failing request is no longer retried.
	patience = 30 * time.Second
)

// load has the arguments that the writer and its readers have in common.
type load struct {
	name    string
	streams int
	records int
}

func main() {
	if len(os.Args) != 6 {
		log.Fatal(usage)
	}

	l := load{name: os.Args[2], streams: positive(os.Args[3]), records: positive(os.Args[4])}
	if l.records%l.streams != 0 {
		log.Fatal("RECORDS must be a multiple of STREAMS")
	}

	switch os.Args[1] {
	case "write":
		l.write(positive(os.Args[5]))
	case "read":
		l.read(positive(os.Args[5]))
	default:
		log.Fatal(usage)
	}
}

// write appends at even intervals, and reports the times until the acknowledgements.
func (l load) write(rate int) {
	client := connect(l.leaderPort())
	printAndWait("ready")

	begun := time.Now()
	latenciesMs := make([]float64, l.records)
	inFlight := make(chan struct{}, maxInFlight)
	var appends sync.WaitGroup
	for number := range l.records {
		due := time.Duration(number) * time.Second / time.Duration(rate)
		time.Sleep(due - time.Since(begun))

		// The wait for a free slot counts as latency.
		record := newRecord()
		inFlight <- struct{}{}
		appends.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()

			must(client.Publish(ctx, l.subject(number), record))
			<-inFlight
			latenciesMs[number] = ageMs(record)
		})
	}

	appends.Wait()
	report(latenciesMs, time.Since(begun))
}

// read reports the times from the appends to their deliveries. The duration includes connecting.
func (l load) read(readers int) {
	port := l.leaderPort()
	recordsEach := l.records / l.streams

	begun := time.Now()
	latenciesMs := make([][]float64, readers)
	inFlight := make(chan struct{}, maxInFlight)
	var opening, reading sync.WaitGroup
	reading.Add(readers)
	for reader := range readers {
		latenciesMs[reader] = make([]float64, 0, recordsEach)
		receive := func(message jetstream.Msg) {
			latenciesMs[reader] = append(latenciesMs[reader], ageMs(message.Data()))
			if len(latenciesMs[reader]) == recordsEach {
				reading.Done()
			}
		}

		inFlight <- struct{}{}
		opening.Go(func() {
			must(l.consumer(connect(port), reader).Consume(receive))
			<-inFlight
		})
	}

	opening.Wait()
	printAndWait("ready")

	reading.Wait()
	report(slices.Concat(latenciesMs...), time.Since(begun))
}

// leaderPort returns the port of the stream's leader. It creates the stream if necessary.
func (l load) leaderPort() string {
	client := connect(firstPort)
	config := jetstream.StreamConfig{Name: l.name, Subjects: []string{l.name + ".*"}, Replicas: 3}

	return retry(500*time.Millisecond, func(ctx context.Context) (string, error) {
		stream, err := client.CreateStream(ctx, config)
		if err != nil {
			return "", err
		}
		if cluster := stream.CachedInfo().Cluster; cluster != nil && cluster.Leader != "" {
			return cluster.Leader, nil
		}
		return "", fmt.Errorf("stream %s has no leader", l.name)
	})
}

func (l load) consumer(client jetstream.JetStream, reader int) jetstream.Consumer {
	var config jetstream.OrderedConsumerConfig
	if l.streams > 1 {
		config.FilterSubjects = []string{l.subject(reader)}
	}

	return retry(2*time.Second, func(ctx context.Context) (jetstream.Consumer, error) {
		return client.OrderedConsumer(ctx, l.name, config)
	})
}

func (l load) subject(number int) string {
	return fmt.Sprintf("%s.%d", l.name, number%l.streams)
}

func connect(port string) jetstream.JetStream {
	connection := must(nats.Connect(
		"tls://127.0.0.1:"+port,
		nats.RootCAs("cert.pem"),
		nats.ClientCert("cert.pem", "key.pem"),
		nats.RetryOnFailedConnect(true),
		nats.ReconnectWait(100*time.Millisecond),
	))
	return must(jetstream.New(connection))
}

// retry repeats a request until it succeeds, because a new cluster leaves some unanswered.
func retry[T any](timeout time.Duration, request func(context.Context) (T, error)) T {
	deadline := time.Now().Add(patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		answer, err := request(ctx)
		cancel()

		if err == nil || time.Now().After(deadline) {
			return must(answer, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// newRecord returns a record that is filled with the current time.
func newRecord() []byte {
	timestamp := binary.LittleEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
	return bytes.Repeat(timestamp, recordBytes/len(timestamp))
}

func ageMs(record []byte) float64 {
	sentNs := int64(binary.LittleEndian.Uint64(record))
	return float64(time.Now().UnixNano()-sentNs) / 1e6
}

func report(latenciesMs []float64, duration time.Duration) {
	slices.Sort(latenciesMs)
	percentile := func(percent int) float64 { return latenciesMs[len(latenciesMs)*percent/100] }
	printAndWait(percentile(50), percentile(99), duration.Seconds())
}

func printAndWait(words ...any) {
	fmt.Println(words...)
	fmt.Scanln()
}

func positive(text string) int {
	number, err := strconv.Atoi(text)
	if err != nil || number <= 0 {
		log.Fatalf("%s is not a positive number", text)
	}
	return number
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
