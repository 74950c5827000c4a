package link

import (
	"testing"
	"time"
)

var start = time.Unix(1000, 0)

// burst sends packets of 1,000 bytes at one moment, and returns the time that each delivered one takes.
func burst(wire *Wire, now time.Time, count int) (times []time.Duration) {
	for range count {
		if due, ok := wire.schedule(now, 1000); ok {
			times = append(times, due.Sub(now))
		}
	}
	return times
}

func TestDelayAloneDoesNotLimitTheRate(t *testing.T) {
	times := burst(&Wire{settings: Settings{Delay: 50 * time.Millisecond}}, start, 10_000)
	if len(times) != 10_000 || times[0] != 50*time.Millisecond || times[9_999] != times[0] {
		t.Fatalf("%d packets arrived, from %v to %v", len(times), times[0], times[len(times)-1])
	}
}

func TestBandwidthLimitSpacesPacketsAndDropsWhatExceedsTheQueue(t *testing.T) {
	wire := &Wire{settings: Settings{BitsPerSecond: 8e6}}
	// The pause between the bursts earns no credit.
	for _, now := range []time.Time{start, start.Add(time.Second)} {
		times := burst(wire, now, 100)
		if len(times) != 21 || times[0] != time.Millisecond || times[20] != 21*time.Millisecond {
			t.Fatal(times)
		}
	}
}

func TestLossDropsItsShareOfPackets(t *testing.T) {
	// The bounds are ten standard deviations from the mean.
	if lost := 200_000 - len(burst(&Wire{settings: Settings{Loss: 0.005}}, start, 200_000)); lost < 680 || lost > 1320 {
		t.Fatalf("lost %d packets, expected about 1000", lost)
	}
}

func TestWireDeliversInOrder(t *testing.T) {
	arrived := make(chan byte, 100)
	wire := NewWire(Settings{Delay: time.Millisecond}, func(content []byte) { arrived <- content[0] })
	for number := range byte(100) {
		wire.Send([]byte{number})
	}
	for number := range byte(100) {
		if got := <-arrived; got != number {
			t.Fatalf("packet %d arrived in place of %d", got, number)
		}
	}
}
