package main

import (
	"errors"
	"slices"
	"testing"
	"time"
)

// A recordingTopic fails once it has been given `limit` records.
type recordingTopic struct {
	limit      int
	partitions []int
}

func (t *recordingTopic) send(_, partition int) error {
	if len(t.partitions) == t.limit {
		return errors.New("full")
	}
	t.partitions = append(t.partitions, partition)
	return nil
}

func (t *recordingTopic) delete() error { return nil }

func TestOneSenderWritesToAllPartitionsInTurn(t *testing.T) {
	topic := &recordingTopic{limit: 7}
	if _, err := runSenders(topic, 1, 3, time.Now(), time.Now().Add(time.Hour)); err == nil {
		t.Fatal("the error of a send was lost")
	}
	if !slices.Equal(topic.partitions, []int{0, 1, 2, 0, 1, 2, 0}) {
		t.Fatalf("partitions %v", topic.partitions)
	}
}
