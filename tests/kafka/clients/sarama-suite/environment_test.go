// Replaces the functions of Sarama's functional tests that need Docker or Toxiproxy.
package sarama

import (
	"context"
	"os"
	"strings"
	"testing"
)

func existingEnvironment(_ context.Context, env *testEnvironment) (bool, error) {
	env.KafkaBrokerAddrs = strings.Split(os.Getenv("BROKERS"), ",")
	env.KafkaVersion = os.Getenv("KAFKA_VERSION")
	return true, nil
}

func setupFunctionalTest(testing.TB) {}

func resetProxies(testing.TB) {}
