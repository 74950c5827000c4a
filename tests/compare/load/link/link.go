// Package link emulates the network between hosts in user space, because many kernels are built without netem.
// It handles single IP packets, so a loss never takes a whole batch of a segmentation offload.
package link

import (
	"math/rand/v2"
	"sync"
	"syscall"
	"time"
)

const (
	// A wire with a bandwidth limit drops the packets that would wait longer, like a switch with a full buffer.
	queueTime = 20 * time.Millisecond
	// Enough for 1 Gbit/s over more than half a second.
	packetsInFlight = 1 << 16
)

// Settings describe one direction of a host's connection to the switch. The zero value delivers everything at once.
type Settings struct {
	Delay time.Duration
	// The probability that a packet is lost.
	Loss float64
	// Zero is unlimited.
	BitsPerSecond float64
}

type packet struct {
	content []byte
	due     time.Time
}

// A Wire delivers packets in order.
type Wire struct {
	settings Settings
	packets  chan packet

	mutex sync.Mutex
	// When the last accepted packet has been transmitted.
	busyUntil time.Time
}

// NewWire returns a wire that calls `deliver` with each packet that reaches its end.
func NewWire(settings Settings, deliver func([]byte)) *Wire {
	wire := &Wire{settings: settings, packets: make(chan packet, packetsInFlight)}
	go func() {
		for next := range wire.packets {
			for wait := time.Until(next.due); wait > 0; wait = time.Until(next.due) {
				// `time.Sleep` can be a millisecond late. The loop repeats an interrupted call.
				duration := syscall.NsecToTimespec(wait.Nanoseconds())
				_ = syscall.Nanosleep(&duration, nil)
			}
			deliver(next.content)
		}
	}()
	return wire
}

// Send takes ownership of the packet.
func (w *Wire) Send(content []byte) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if due, ok := w.schedule(time.Now(), len(content)); ok {
		w.packets <- packet{content, due}
	}
}

// schedule returns when a packet arrives, or false if it is dropped.
func (w *Wire) schedule(now time.Time, bytes int) (time.Time, bool) {
	if rand.Float64() < w.settings.Loss || w.busyUntil.Sub(now) > queueTime {
		return time.Time{}, false
	}
	if w.busyUntil.Before(now) {
		w.busyUntil = now
	}
	if rate := w.settings.BitsPerSecond; rate > 0 {
		w.busyUntil = w.busyUntil.Add(time.Duration(float64(8*bytes) * float64(time.Second) / rate))
	}
	return w.busyUntil.Add(w.settings.Delay), true
}
