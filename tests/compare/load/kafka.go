package main

import (
	"encoding/binary"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// The default is 1 MiB, which reads more slowly.
const fetchBytes = 8 << 20

type kafkaTopic struct {
	servers []string
	client  *kgo.Client
}

func newProducer(servers []string) (*kgo.Client, error) {
	// The defaults include acks=all and idempotence.
	return kgo.NewClient(
		kgo.SeedBrokers(servers...),
		kgo.DisableClientMetrics(),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.ProducerLinger(*linger),
		// A new topic takes a moment to reach all nodes.
		kgo.MetadataMinAge(50*time.Millisecond),
		kgo.RetryBackoffFn(func(int) time.Duration { return 50 * time.Millisecond }),
		kgo.UnknownTopicRetries(-1),
	)
}

func createKafka(servers []string) (topic, error) {
	client, err := newProducer(servers)
	if err != nil {
		return nil, err
	}

	spec := kmsg.NewCreateTopicsRequestTopic()
	spec.Topic, spec.NumPartitions, spec.ReplicationFactor = name, int32(*partitions), int16(len(servers))
	if *fsync {
		spec.Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "flush.messages", Value: kmsg.StringPtr("1")}}
	}
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = append(request.Topics, spec)
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return nil, err
	}
	return &kafkaTopic{servers, client}, kerr.ErrorForCode(response.Topics[0].ErrorCode)
}

// fill keeps the same number of records in flight to each partition, which bounds the size of a batch.
func fill(servers []string) error {
	name = *fillTopic
	client, err := newProducer(servers)
	if err != nil {
		return err
	}

	t := &kafkaTopic{servers, client}
	failed := make(chan error)
	for sender := range *inflight {
		go func() {
			for {
				// The consumers of the open loop ignore keys below the number of partitions.
				if err := t.send(0, sender%*partitions); err != nil {
					failed <- err
				}
			}
		}()
	}
	return <-failed
}

func newRecord(number, partition int) *kgo.Record {
	key := binary.BigEndian.AppendUint64(nil, uint64(number))
	return &kgo.Record{Topic: name, Partition: int32(partition), Key: key, Value: value}
}

func (t *kafkaTopic) send(sender, partition int) error {
	// `ProduceSync` would cut the linger time short.
	done := make(chan error, 1)
	t.client.Produce(ctx, newRecord(sender, partition), func(_ *kgo.Record, err error) { done <- err })
	return <-done
}

func (t *kafkaTopic) delete() error {
	request := kmsg.NewPtrDeleteTopicsRequest()
	request.TopicNames = []string{name}
	request.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}
	response, err := request.RequestWith(ctx, t.client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.Topics[0].ErrorCode)
}

// writeAndRead fills the topic and reads it twice. The second read certainly comes from memory.
func (t *kafkaTopic) writeAndRead() (map[string]float64, error) {
	records := make([]*kgo.Record, *megabytes*1_000_000/len(value))
	for number := range records {
		records[number] = newRecord(number, number%*partitions)
	}
	count := len(records)
	if err := t.client.ProduceSync(ctx, records...).FirstErr(); err != nil {
		return nil, err
	}

	first, _, firstErr := t.read(count)
	second, cpu, secondErr := t.read(count)
	result := map[string]float64{"first_read_mb_per_s": first, "second_read_mb_per_s": second, "client_cpu_ms_per_mb": cpu}
	return result, errors.Join(firstErr, secondErr)
}

// read returns the rate and the CPU time of this process. It leaves out the first poll, which includes connecting.
func (t *kafkaTopic) read(count int) (mbPerSecond, cpuMsPerMB float64, err error) {
	consumer, err := kgo.NewClient(
		kgo.SeedBrokers(t.servers...),
		kgo.DisableClientMetrics(),
		kgo.ConsumeTopics(name),
		kgo.FetchMaxPartitionBytes(fetchBytes),
		kgo.FetchMaxWait(100*time.Millisecond),
	)
	if err != nil {
		return 0, 0, err
	}
	defer consumer.Close()

	var start time.Time
	var cpuAtStart time.Duration
	var measured int
	for remaining := count; remaining > 0; {
		fetches := consumer.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return 0, 0, err
		}
		remaining -= fetches.NumRecords()
		if start.IsZero() {
			start, cpuAtStart, measured = time.Now(), cpuTime(), remaining
		}
	}
	if measured == 0 {
		return 0, 0, errors.New("the first poll returned all records; raise -read")
	}
	measuredMB := float64(measured*len(value)) / 1e6
	return measuredMB / time.Since(start).Seconds(), (cpuTime() - cpuAtStart).Seconds() * 1000 / measuredMB, nil
}
