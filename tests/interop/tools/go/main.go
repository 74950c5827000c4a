// Sends the requests of tools that are written in Go, through the client library that each of them uses.
//
// Usage: tools REPLAY SERVERS [TOPIC GROUP]
//
// A lag monitor runs until it is ended, and prints what it would export every second, as one line of JSON. Any other
// replay checks its responses, and exits with an error if one is wrong.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

const timeout = 90 * time.Second

var ctx = context.Background()

func main() {
	servers := strings.Split(os.Args[2], ",")
	switch os.Args[1] {
	case "burrow":
		monitor(burrow(servers))
	case "kafka_exporter":
		monitor(kafkaExporter(servers))
	case "kminion_admin_api":
		monitor(kminionAdminAPI(servers))
	case "kminion_offsets_topic":
		monitor(kminionOffsetsTopic(servers))
	case "kminion_probe":
		kminionProbe(servers)
	case "redpanda_console":
		redpandaConsole(servers, os.Args[3], os.Args[4])
	default:
		log.Fatalf("unknown replay %s", os.Args[1])
	}
}

type partition struct {
	topic string
	index int32
}

func (p partition) String() string { return fmt.Sprintf("%s/%d", p.topic, p.index) }

// A commit identifies one committed offset.
type commit struct {
	group string
	partition
}

// A report has what a monitor exports, by group and then by TOPIC/PARTITION.
type report struct {
	Lag map[string]map[string]int64 `json:"lag"`
	// The client id of the member that reads each partition, if the monitor knows it.
	Owners map[string]map[string]string `json:"owners,omitempty"`
}

func newReport(committed map[commit]int64, ends map[partition]int64) report {
	lag := map[string]map[string]int64{}
	for key, offset := range committed {
		if end, isKnown := ends[key.partition]; isKnown {
			if lag[key.group] == nil {
				lag[key.group] = map[string]int64{}
			}
			lag[key.group][key.partition.String()] = max(0, end-offset)
		}
	}
	return report{Lag: lag}
}

// monitor prints a report only for a scrape in which every request has succeeded.
func monitor(scrape func() report) {
	for ; ; time.Sleep(time.Second) {
		if err := attempt(func() { ok(json.NewEncoder(os.Stdout).Encode(scrape())) }); err != nil {
			log.Printf("scrape failed: %v", err)
		}
	}
}

// attempt returns the failure of a check within step.
func attempt(step func()) (failure any) {
	defer func() { failure = recover() }()
	step()
	return nil
}

// eventually repeats a step until its checks pass. Kafka's nodes learn of a change after its response.
func eventually(step func()) {
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(300 * time.Millisecond) {
		if attempt(step) == nil {
			return
		}
	}
	step()
}

func ok(err error) {
	if err != nil {
		panic(err)
	}
}

func okCode(code int16) { ok(kerr.ErrorForCode(code)) }

func must[T any](value T, err error) T {
	ok(err)
	return value
}

func equal[T comparable](what string, expected, found T) {
	if expected != found {
		panic(fmt.Sprintf("%s: expected %v, found %v", what, expected, found))
	}
}
