package main

import (
	"context"
	"encoding/binary"
	"errors"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// The number of producers, and of consumers. Each has its own connections.
const steadyClients = 4

// A schedule says when each record of the open loop is due, and keeps the delay of its first delivery. Delays count
// from the due time, so they include the time for which a stalled producer could not send.
type schedule struct {
	start time.Time
	// Records per second.
	rate int
	// Closed when every record has been delivered.
	complete chan struct{}

	mutex     sync.Mutex
	delays    []time.Duration
	delivered int
}

func newSchedule(start time.Time, rate int, length time.Duration) *schedule {
	return &schedule{start: start, rate: rate, complete: make(chan struct{}), delays: make([]time.Duration, recordsIn(length, rate))}
}

func recordsIn(length time.Duration, rate int) int {
	return int(length * time.Duration(rate) / time.Second)
}

func (s *schedule) due(number int) time.Time {
	return s.start.Add(time.Duration(number) * time.Second / time.Duration(s.rate))
}

func (s *schedule) deliver(number int, now time.Time) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	// A rebalance can repeat records.
	if s.delays[number] != 0 {
		return
	}
	s.delays[number] = max(1, now.Sub(s.due(number)))
	if s.delivered++; s.delivered == len(s.delays) {
		close(s.complete)
	}
}

// result waits for every record, so that a broker cannot improve its percentiles by falling behind.
func (s *schedule) result(warmUp time.Duration) map[string]float64 {
	<-s.complete
	delays := slices.Sorted(slices.Values(s.delays[recordsIn(warmUp, s.rate):]))
	return map[string]float64{"p50_ms": percentileMs(delays, 50), "p99_ms": percentileMs(delays, 99)}
}

// steady runs the open loop: producers send to random partitions at a fixed total rate, and a consumer group reads.
func (t *kafkaTopic) steady() (map[string]float64, error) {
	if *partitions < steadyClients || recordsIn(*duration, *rate) == 0 {
		return nil, errors.New("-rate needs a partition for each consumer and at least one record; raise -partitions or -duration")
	}

	producers := make([]*kafkaTopic, steadyClients)
	for index := range producers {
		client, err := newProducer(t.servers)
		if err != nil {
			return nil, err
		}
		defer client.Close()
		// The clock starts only when every producer knows every leader.
		producers[index] = &kafkaTopic{t.servers, client}
		if err := sendToEach(producers[index]); err != nil {
			return nil, err
		}
	}

	var current atomic.Pointer[schedule]
	assigned := make([]atomic.Int64, steadyClients)
	for index := range assigned {
		consumer, err := t.joinGroup(&assigned[index])
		if err != nil {
			return nil, err
		}
		defer consumer.Close()
		go consume(consumer, &current)
	}
	for !isBalanced(assigned, *partitions) {
		time.Sleep(50 * time.Millisecond)
	}

	plan := newSchedule(time.Now(), *rate, *warmUp+*duration)
	current.Store(plan)
	for index, producer := range producers {
		go produceOnSchedule(producer.client, plan, index)
	}
	return plan.result(*warmUp), nil
}

// joinGroup returns a member of the consumer group, and keeps the number of its partitions in `assigned`.
func (t *kafkaTopic) joinGroup(assigned *atomic.Int64) (*kgo.Client, error) {
	count := func(sign int64) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, changed map[string][]int32) {
			assigned.Add(sign * int64(len(changed[name])))
		}
	}
	return kgo.NewClient(
		kgo.SeedBrokers(t.servers...),
		kgo.DisableClientMetrics(),
		kgo.ConsumeTopics(name),
		kgo.ConsumerGroup(name),
		// The default balancer needs a second rebalance.
		kgo.Balancers(kgo.RangeBalancer()),
		kgo.MetadataMinAge(50*time.Millisecond),
		// The default of Kafka's own consumer.
		kgo.FetchMaxWait(500*time.Millisecond),
		kgo.OnPartitionsAssigned(count(1)),
		kgo.OnPartitionsRevoked(count(-1)),
		kgo.OnPartitionsLost(count(-1)),
	)
}

func isBalanced(assigned []atomic.Int64, partitions int) bool {
	for index := range assigned {
		count := int(assigned[index].Load())
		if count == 0 {
			return false
		}
		partitions -= count
	}
	return partitions == 0
}

func produceOnSchedule(producer *kgo.Client, plan *schedule, first int) {
	for number := first; number < len(plan.delays); number += steadyClients {
		time.Sleep(time.Until(plan.due(number)))
		// The key is the record's number, counted after those of the partitions' first records.
		record := newRecord(*partitions+number, rand.IntN(*partitions))
		producer.Produce(ctx, record, func(_ *kgo.Record, err error) {
			// An acknowledgement can arrive after the last delivery.
			if err != nil && !errors.Is(err, kgo.ErrClientClosed) {
				log.Fatal(err)
			}
		})
	}
}

func consume(consumer *kgo.Client, current *atomic.Pointer[schedule]) {
	for {
		fetches := consumer.PollFetches(ctx)
		if fetches.IsClientClosed() {
			return
		}
		fetches.EachError(func(_ string, _ int32, err error) {
			// The client joins again by itself, for example after the coordinator has moved.
			if _, isRetried := errors.AsType[*kgo.ErrGroupSession](err); !isRetried {
				log.Fatal(err)
			}
		})
		now := time.Now()
		fetches.EachRecord(func(record *kgo.Record) {
			if number := int(binary.BigEndian.Uint64(record.Key)) - *partitions; number >= 0 {
				current.Load().deliver(number, now)
			}
		})
	}
}
