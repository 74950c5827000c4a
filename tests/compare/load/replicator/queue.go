package replicator

import (
	"io"
	"sync"
)

// A queue is a bounded queue of bytes with one consumer. It alternates between two buffers.
type queue struct {
	mutex           sync.Mutex
	changed         sync.Cond
	filling, popped []byte
	isClosed        bool
}

func newQueue() *queue {
	q := &queue{filling: make([]byte, 0, bufferBytes), popped: make([]byte, 0, bufferBytes)}
	q.changed.L = &q.mutex
	return q
}

// push waits for room, and copies at most `bufferBytes` into the queue.
func (q *queue) push(data []byte) error {
	q.mutex.Lock()
	defer q.mutex.Unlock()

	for len(q.filling)+len(data) > bufferBytes {
		if q.isClosed {
			return io.ErrClosedPipe
		}
		q.changed.Wait()
	}
	q.filling = append(q.filling, data...)
	q.changed.Broadcast()
	return nil
}

// waitForBytes returns the length of the queue once it is not empty, or 0 if it is closed.
func (q *queue) waitForBytes() int {
	q.mutex.Lock()
	defer q.mutex.Unlock()

	for len(q.filling) == 0 && !q.isClosed {
		q.changed.Wait()
	}
	return len(q.filling)
}

// popAll waits for bytes, and returns all of them. They are valid until the next call.
func (q *queue) popAll() ([]byte, error) {
	if q.waitForBytes() == 0 {
		return nil, io.ErrClosedPipe
	}

	q.mutex.Lock()
	defer q.mutex.Unlock()
	q.filling, q.popped = q.popped[:0], q.filling
	q.changed.Broadcast()
	return q.popped, nil
}

func (q *queue) close() {
	q.mutex.Lock()
	defer q.mutex.Unlock()

	q.isClosed = true
	q.changed.Broadcast()
}
