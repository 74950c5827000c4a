// The load for other brokers and for Highwater's Kafka listener. It runs the loops of `highwater bench produce --spread` and
// `highwater bench consume` on a temporary topic, and prints one JSON object with the same keys. Any error fails the run.
// With -rate, it runs an open loop instead. It is also a node of the minimal replicator, the emulated network's switch,
// both ends of the TCP stream that measures the network, and the parent that delays a node's syncs.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// The limit for everything but the measurement itself.
const timeout, timeoutPerPartition = 60 * time.Second, 120 * time.Millisecond

var (
	protocol   = flag.String("protocol", "", "kafka, nats, rabbitmq, rocketmq, artemis or minimal")
	serverList = flag.String("servers", "", "addresses of the nodes, separated by commas")
	partitions = flag.Int("partitions", 1, "partitions, streams or queues")
	inflight   = flag.Int("inflight", 1, "records in flight")
	warmUp     = flag.Duration("warm", 0, "time before the measurement")
	duration   = flag.Duration("duration", time.Second, "time to measure")
	megabytes  = flag.Int("read", 0, "Kafka: megabytes to write and then read, instead of the closed loop")
	linger     = flag.Duration("linger", 0, "Kafka: how long a batch waits for more records")
	fsync      = flag.Bool("fsync", false, "Kafka: set flush.messages=1")
	rate       = flag.Int("rate", 0, "Kafka: records per second to a consumer group, instead of the closed loop")
	fillTopic  = flag.String("fill", "", "Kafka: only write to this existing topic, until the process is killed")
	keepTopic  = flag.Bool("keep", false, "do not delete the topic afterwards")

	isSwitch      = flag.Bool("switch", false, "forward packets between the IP addresses of -servers instead of the load")
	delay         = flag.Duration("delay", 0, "switch: round trip between two hosts")
	loss          = flag.Float64("loss", 0, "switch: percentage of packets to drop")
	bandwidth     = flag.Float64("bandwidth", 0, "switch: Mbit/s to and from each host; 0 is unlimited")
	sendStream    = flag.Bool("send-stream", false, "listen on -servers, and send one TCP stream")
	receiveStream = flag.Bool("receive-stream", false, "measure the TCP stream from -servers")

	syncDelay = flag.Duration("slow-syncs", 0, "run the program after the flags instead of the load, and add this to each of its syncs")
	syncCount = flag.String("sync-count", "", "slow syncs: the file for the number of delayed syncs")

	node              = flag.Int("node", -1, "minimal: run this node of -servers instead of the load; 0 is the leader")
	certificate       = flag.String("certificate", "", "minimal: use TLS with the certificate and key in this file")
	createCertificate = flag.Bool("create-certificate", false, "minimal: write the file of -certificate, and exit")

	name  = fmt.Sprintf("compare-%d", time.Now().UnixNano())
	value = bytes.Repeat([]byte("x"), 1024)
	// Without a deadline, which would cost some clients a timer for each record. `main` limits the whole run.
	ctx = context.Background()
)

// A topic is what a broker has for a partitioned topic with a replica on each node.
type topic interface {
	// send returns when the broker has acknowledged one record.
	send(sender, partition int) error
	delete() error
}

var protocols = map[string]func(servers []string) (topic, error){
	"artemis":  createArtemis,
	"kafka":    createKafka,
	"minimal":  createMinimal,
	"nats":     createNATS,
	"rabbitmq": createRabbitMQ,
	"rocketmq": createRocketMQ,
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	// The client shares its cores with the brokers.
	debug.SetGCPercent(800)

	var err error
	switch {
	case *createCertificate:
		err = writeCertificate(*certificate)
	case *syncDelay > 0:
		err = runWithSlowSyncs(flag.Args())
	case *isSwitch:
		err = serveSwitch(strings.Split(*serverList, ","))
	case *sendStream:
		err = serveStream(*serverList)
	case *receiveStream:
		err = measureStream(*serverList)
	case *fillTopic != "":
		err = fill(strings.Split(*serverList, ","))
	case *node >= 0:
		err = serveMinimal(strings.Split(*serverList, ","), *node)
	default:
		time.AfterFunc(*warmUp+*duration+timeout+time.Duration(*partitions)*timeoutPerPartition, func() { log.Fatal("timed out waiting for the broker") })
		err = run()
	}
	if err != nil {
		log.Fatal(err)
	}
}

func run() error {
	create, ok := protocols[*protocol]
	if !ok || *serverList == "" {
		return errors.New("-protocol and -servers are required; see -help")
	}
	topic, err := create(strings.Split(*serverList, ","))
	if err != nil {
		return fmt.Errorf("creating the topic: %w", err)
	}

	var result map[string]float64
	if kafka, ok := topic.(*kafkaTopic); ok && *megabytes > 0 {
		result, err = kafka.writeAndRead()
	} else if ok && *rate > 0 {
		result, err = kafka.steady()
	} else {
		result, err = produce(topic)
	}
	if !*keepTopic {
		err = errors.Join(err, topic.delete())
	}
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(result)
}

// produce runs the closed loop, and counts the acknowledgements that arrive between the warm-up and the end.
func produce(topic topic) (map[string]float64, error) {
	// The clock starts only when every partition has a leader.
	if err := sendToEach(topic); err != nil {
		return nil, err
	}

	start := time.Now().Add(*warmUp)
	end := start.Add(*duration)
	cpuAtStart, cpuAtEnd := cpuTimeAt(start), cpuTimeAt(end)
	latencies, err := runSenders(topic, *inflight, *partitions, start, end)
	if err != nil {
		return nil, err
	}

	result := map[string]float64{"acks_per_s": float64(len(latencies)) / duration.Seconds()}
	if len(latencies) > 0 {
		slices.Sort(latencies)
		result["p50_ms"] = percentileMs(latencies, 50)
		result["p99_ms"] = percentileMs(latencies, 99)
		result["client_cpu_us_per_record"] = (<-cpuAtEnd - <-cpuAtStart).Seconds() * 1e6 / float64(len(latencies))
	}
	return result, nil
}

// runSenders gives each record the next partition, whichever sender has it, and returns the latencies after `start`.
func runSenders(topic topic, senders, partitions int, start, end time.Time) ([]time.Duration, error) {
	var records atomic.Int64
	bySender := make([][]time.Duration, senders)
	err := concurrently(senders, func(sender int) error {
		for sent := time.Now(); sent.Before(end); {
			if err := topic.send(sender, int(records.Add(1)-1)%partitions); err != nil {
				return err
			}
			now := time.Now()
			if now.After(start) && !now.After(end) {
				bySender[sender] = append(bySender[sender], now.Sub(sent))
			}
			sent = now
		}
		return nil
	})
	return slices.Concat(bySender...), err
}

// sendToEach sends one record to each partition.
func sendToEach(topic topic) error {
	return concurrently(*partitions, func(partition int) error { return topic.send(partition, partition) })
}

func percentileMs(sorted []time.Duration, percent int) float64 {
	return sorted[len(sorted)*percent/100].Seconds() * 1000
}

// cpuTime returns the user and system time of this process so far.
func cpuTime() time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		log.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func cpuTimeAt(moment time.Time) <-chan time.Duration {
	result := make(chan time.Duration, 1)
	time.AfterFunc(time.Until(moment), func() { result <- cpuTime() })
	return result
}

// concurrently calls task(0) to task(count-1), waits for all, and returns one of their errors.
func concurrently(count int, task func(int) error) error {
	var tasks sync.WaitGroup
	var once sync.Once
	var first error
	for index := range count {
		tasks.Go(func() {
			if err := task(index); err != nil {
				once.Do(func() { first = err })
			}
		})
	}
	tasks.Wait()
	return first
}

// partitionName names the stream or queue that stands for a partition.
func partitionName(partition int) string {
	return fmt.Sprintf("%s-%d", name, partition)
}
