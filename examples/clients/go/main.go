package main

import (
	"context"
	"fmt"
	"log"

	"github.com/twmb/franz-go/pkg/kgo"
)

const topic = "go-orders"

var items = []string{"apples", "pears", "plums"}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers("127.0.0.1:9092"))...)
	check(err)
	return client
}

func produce(ctx context.Context) {
	producer := connect(kgo.DefaultProduceTopic(topic))
	defer producer.Close()
	for _, item := range items {
		check(producer.ProduceSync(ctx, kgo.StringRecord(item)).FirstErr())
	}
	fmt.Println("produced", len(items), "orders")
}

func readStream(ctx context.Context) {
	consumer := connect(kgo.ConsumerGroup("billing"), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
	defer consumer.Close()
	for billed := 0; billed < len(items); {
		fetches := consumer.PollFetches(ctx)
		check(fetches.Err())
		for _, order := range fetches.Records() {
			fmt.Println("billed", string(order.Value))
			billed++
		}
		check(consumer.CommitUncommittedOffsets(ctx))
	}
}

func workOnQueue(ctx context.Context) {
	onAck := kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) })
	worker := connect(kgo.ShareGroup("shipping"), kgo.ConsumeTopics(topic), onAck)
	defer worker.Close()
	for shipped := 0; shipped < len(items); {
		fetches := worker.PollFetches(ctx)
		check(fetches.Err())
		for _, job := range fetches.Records() {
			if item := string(job.Value); item == "pears" && job.DeliveryCount() == 1 {
				fmt.Println("failed to ship", item)
				job.Ack(kgo.AckRelease)
			} else {
				fmt.Println("shipped", item)
				job.Ack(kgo.AckAccept)
				shipped++
			}
		}
		check(worker.FlushAcks(ctx))
	}
}

func main() {
	ctx := context.Background()
	produce(ctx)
	readStream(ctx)
	workOnQueue(ctx)
}
