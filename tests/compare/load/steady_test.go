package main

import (
	"sync/atomic"
	"testing"
	"time"
)

func TestStallCountsForEveryRecordThatWasDueDuringIt(t *testing.T) {
	start := time.Unix(1000, 0)
	plan := newSchedule(start, 100, 2*time.Second)
	for number := range 200 {
		plan.deliver(number, start.Add(2*time.Second))
	}
	// The first second is the warm-up.
	if result := plan.result(time.Second); result["p50_ms"] != 510 || result["p99_ms"] != 1000 {
		t.Fatal(result)
	}
}

func TestRepeatedRecordDoesNotReplaceAMissingOne(t *testing.T) {
	plan := newSchedule(time.Unix(1000, 0), 2, time.Second)
	plan.deliver(0, plan.start.Add(time.Millisecond))
	plan.deliver(0, plan.start.Add(time.Second))
	if plan.delivered != 1 || plan.delays[0] != time.Millisecond {
		t.Fatal(plan.delivered, plan.delays)
	}
}

func TestGroupIsBalancedWhenEveryMemberHasItsShare(t *testing.T) {
	for counts, expected := range map[[2]int64]bool{{10, 0}: false, {10, 5}: false, {3, 5}: false, {5, 5}: true} {
		assigned := make([]atomic.Int64, 2)
		assigned[0].Store(counts[0])
		assigned[1].Store(counts[1])
		if isBalanced(assigned, 10) != expected {
			t.Errorf("%v: expected %v", counts, expected)
		}
	}
}
