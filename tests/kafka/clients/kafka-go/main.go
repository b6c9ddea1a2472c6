// Creates a topic with kafka-go, sets its retention, writes COUNT records, and prints them as a member of a group:
// roundtrip BOOTSTRAP TOPIC COUNT.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/segmentio/kafka-go"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }

func main() {
	seeds, topic, count := strings.Split(os.Args[1], ","), os.Args[2], must(strconv.Atoi(os.Args[3]))
	running, client := context.Background(), kafka.Client{Addr: kafka.TCP(seeds...)}
	topics := []kafka.TopicConfig{{Topic: topic, NumPartitions: 3, ReplicationFactor: 3}}
	check(must(client.CreateTopics(running, &kafka.CreateTopicsRequest{Topics: topics})).Errors[topic])
	resources := []kafka.AlterConfigRequestResource{{ResourceType: kafka.ResourceTypeTopic, ResourceName: topic,
		Configs: []kafka.AlterConfigRequestConfig{{Name: "retention.ms", Value: "86400000"}}}}
	for _, err := range must(client.AlterConfigs(running, &kafka.AlterConfigsRequest{Resources: resources})).Errors {
		check(err)
	}

	var messages []kafka.Message
	for n := range count {
		messages = append(messages, kafka.Message{Key: fmt.Append(nil, "k", n), Value: fmt.Append(nil, "v", n),
			Headers: []kafka.Header{{Key: "h", Value: fmt.Append(nil, "h", n)}}})
	}
	writer := kafka.Writer{Addr: client.Addr, Topic: topic, RequiredAcks: kafka.RequireAll, Compression: kafka.Snappy}
	check(writer.WriteMessages(running, messages...))

	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: seeds, Topic: topic, GroupID: topic})
	for range count {
		message := must(reader.ReadMessage(running))
		fmt.Printf("%s %s %s\n", message.Key, message.Value, message.Headers[0].Value)
	}
	check(reader.Close())
}
