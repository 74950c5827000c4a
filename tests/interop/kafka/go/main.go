// franz-go. ../clients.py describes the subcommands.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

var ctx = context.Background()

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(strings.Split(os.Args[2], ",")...))...))
}

func produce(topic, codec, mode string) {
	codecs := map[string]kgo.CompressionCodec{
		"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
		"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	}
	options := []kgo.Opt{kgo.ProducerBatchCompression(codecs[codec])}
	if mode != "idempotent" {
		options = append(options, kgo.DisableIdempotentWrite())
	}
	client := connect(append(options, login()...)...)
	defer client.Close()
	headers := []kgo.RecordHeader{{Key: "h", Value: []byte("1")}, {Key: "h", Value: []byte("2")}}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), "|")
		record := &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value), Headers: headers}
		client.Produce(ctx, record, func(_ *kgo.Record, err error) { check(err) })
	}
	check(client.Flush(ctx))
}

func consume(topics, group string) {
	const interval = 500 * time.Millisecond
	client := connect(kgo.ConsumerGroup(group), kgo.ConsumeTopics(strings.Split(topics, ",")...),
		kgo.HeartbeatInterval(interval), kgo.AutoCommitInterval(interval), kgo.FetchMaxWait(interval))
	defer client.Close()
	running, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	for running.Err() == nil {
		fetches := client.PollFetches(running)
		fetches.EachError(func(topic string, partition int32, err error) { log.Println(topic, partition, err) })
		for _, record := range fetches.Records() {
			var headers []string
			for _, header := range record.Headers {
				headers = append(headers, header.Key+"="+string(header.Value))
			}
			fmt.Printf("%d|%s|%s|%s\n", record.Partition, strings.Join(headers, ","), record.Key, record.Value)
		}
	}
}

func admin(name string) {
	client := kadm.NewClient(connect())
	defer client.Close()
	must(client.CreateTopic(ctx, 2, 3, nil, name+"-new"))
	check(must(client.UpdatePartitions(ctx, 2, name+"-kept")).Error())
	must(client.DeleteTopic(ctx, name+"-old"))
	fmt.Println(must(client.ListTopics(ctx)).Names())
	for _, config := range must(client.DescribeTopicConfigs(ctx, name+"-kept"))[0].Configs {
		fmt.Println(config.Key, config.MaybeValue())
	}
	fmt.Println(must(client.ListGroups(ctx)).Groups())
	must(client.DeleteGroup(ctx, name+"-idle"))
}

func main() {
	switch args := os.Args[3:]; os.Args[1] {
	case "produce":
		produce(args[0], args[1], args[2])
	case "consume":
		consume(args[0], args[1])
	default:
		admin(args[0])
	}
}
