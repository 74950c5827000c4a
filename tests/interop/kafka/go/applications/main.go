// franz-go. ../../../applications/programs.py describes the subcommands.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const interval = 500 * time.Millisecond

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

func with(options ...kgo.Opt) []kgo.Opt {
	return append(options, kgo.SeedBrokers(strings.Split(os.Args[2], ",")...), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.FetchMaxWait(interval), kgo.MetadataMinAge(interval), kgo.MetadataMaxAge(10*interval))
}

func member(subscription, group, protocol string, options ...kgo.Opt) []kgo.Opt {
	options = append(options, kgo.ConsumerGroup(group), kgo.ConsumeTopics(subscription), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if strings.HasPrefix(subscription, "^") {
		options = append(options, kgo.ConsumeRegex())
	}
	if protocol == "consumer" {
		return with(append(options, kgo.ServerSideBalancer())...)
	}
	return with(append(options, kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(interval))...)
}

// initTransactions fences earlier producers now, rather than at the first record.
func initTransactions(client *kgo.Client) {
	_, _, err := client.ProducerID(ctx)
	check(err)
}

// poll passes each batch of records to handle, until SIGTERM.
func poll(client *kgo.Client, handle func([]*kgo.Record)) {
	running, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	defer client.Close()
	for running.Err() == nil {
		fetches := client.PollFetches(running)
		fetches.EachError(func(topic string, partition int32, err error) { log.Println(topic, partition, err) })
		if records := fetches.Records(); len(records) > 0 {
			handle(records)
		}
	}
}

func transact(id, timeoutMs string) {
	client := must(kgo.NewClient(with(kgo.TransactionalID(id), kgo.TransactionTimeout(must(time.ParseDuration(timeoutMs+"ms"))))...))
	defer client.Close()
	initTransactions(client)
	fmt.Println("ok")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var err error
		switch words := strings.Fields(lines.Text()); words[0] {
		case "begin":
			err = client.BeginTransaction()
		case "send":
			record := &kgo.Record{Topic: words[1], Partition: int32(must(strconv.Atoi(words[2]))), Value: []byte(words[3])}
			err = client.ProduceSync(ctx, record).FirstErr()
		default:
			err = client.EndTransaction(ctx, kgo.TransactionEndTry(words[0] == "commit"))
		}
		if err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println("ok")
		}
	}
}

func consume(subscription, group, protocol, instance string) {
	options := []kgo.Opt{kgo.AutoCommitInterval(interval)}
	if instance != "" {
		options = append(options, kgo.InstanceID(instance))
	}
	poll(must(kgo.NewClient(member(subscription, group, protocol, options...)...)), func(records []*kgo.Record) {
		for _, record := range records {
			fmt.Println(string(record.Value))
		}
	})
}

func copyRecords(source, target, group, protocol string) {
	session := must(kgo.NewGroupTransactSession(member(source, group, protocol, kgo.TransactionalID(group))...))
	initTransactions(session.Client())
	poll(session.Client(), func(records []*kgo.Record) {
		check(session.Begin())
		var copies []*kgo.Record
		for _, record := range records {
			copies = append(copies, &kgo.Record{Topic: target, Partition: record.Partition, Value: record.Value})
		}
		check(session.ProduceSync(ctx, copies...).FirstErr())
		must(session.End(ctx, kgo.TryCommit))
	})
}

func share(topic, group string) {
	client := must(kgo.NewClient(with(kgo.ShareGroup(group), kgo.ConsumeTopics(topic))...))
	poll(client, func(records []*kgo.Record) {
		for _, record := range records {
			value, count := string(record.Value), record.DeliveryCount()
			fmt.Println(value, count)
			switch {
			case value == "hang" && count == 1:
				time.Sleep(time.Hour)
			case value == "release", value == "retry" && count == 1:
				record.Ack(kgo.AckRelease)
			case value == "reject":
				record.Ack(kgo.AckReject)
			default:
				record.Ack(kgo.AckAccept)
			}
		}
		check(client.FlushAcks(ctx))
	})
}

func main() {
	switch args := os.Args[3:]; os.Args[1] {
	case "transact":
		transact(args[0], args[1])
	case "consume":
		consume(args[0], args[1], args[2], args[3])
	case "copy":
		copyRecords(args[0], args[1], args[2], args[3])
	case "share":
		share(args[0], args[1])
	default:
		log.Fatal("unknown subcommand ", os.Args[1])
	}
}
