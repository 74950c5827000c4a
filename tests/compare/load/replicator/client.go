package replicator

import (
	"runtime"
	"sync"
)

// A Client lets concurrent senders share one link to the leader.
type Client struct {
	leader *Link
	unsent *queue
	// For each sender, the signal that its record is acknowledged.
	done []chan struct{}

	// Keeps `waiting` in the order of the bytes, and guards `queued`.
	mutex   sync.Mutex
	queued  uint64
	waiting chan waiter
}

type waiter struct {
	// The position after the record.
	end    uint64
	sender int
}

// NewClient returns a client for the senders 0 to senders-1. It sends nothing until `Run` is called.
func NewClient(leader *Link, senders int) *Client {
	client := &Client{leader: leader, unsent: newQueue(), waiting: make(chan waiter, senders)}
	for range senders {
		client.done = append(client.done, make(chan struct{}, 1))
	}
	return client
}

// Send returns when the record is acknowledged. It keeps waiting if `Run` fails.
func (c *Client) Send(sender int, record []byte) error {
	c.mutex.Lock()
	c.queued += uint64(len(record))
	c.waiting <- waiter{c.queued, sender}
	err := c.unsent.push(record)
	c.mutex.Unlock()

	if err == nil {
		<-c.done[sender]
	}
	return err
}

// Run writes records and reads acknowledgements until the link fails.
func (c *Client) Run() error {
	defer c.unsent.close()

	failures := make(chan error, 2)
	go func() { failures <- c.writeRecords() }()
	go func() { failures <- c.readAcknowledgements() }()
	return <-failures
}

func (c *Client) writeRecords() error {
	for {
		// The first sender of a burst wakes this goroutine. Yielding lets the others add their records to the write.
		for length := 0; len(c.done) > 1; runtime.Gosched() {
			previous := length
			if length = c.unsent.waitForBytes(); length == previous {
				break
			}
		}

		batch, err := c.unsent.popAll()
		if err != nil {
			return err
		}
		if err := c.leader.send(batch); err != nil {
			return err
		}
	}
}

func (c *Client) readAcknowledgements() error {
	var released uint64
	var oldest waiter
	return c.leader.receiveCounts(func(acknowledged uint64) {
		for released < acknowledged {
			if oldest.end == released {
				oldest = <-c.waiting
			}
			// A batch may end within a record.
			if oldest.end > acknowledged {
				return
			}
			released = oldest.end
			c.done[oldest.sender] <- struct{}{}
		}
	})
}
