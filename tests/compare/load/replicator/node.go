// Package replicator estimates a machine's highest rate of durable replication: it stores a stream of bytes on two of
// three nodes before it acknowledges them. It has a fixed leader, and no checksums, index, reads or recovery.
//
// Bytes flow from the client to the leader and on to the followers without framing. In the other direction, each
// acknowledgement is the number of the connection's bytes that are durable.
package replicator

import (
	"errors"
	"os"
	"sync"
	"syscall"
)

// The size of each buffer, and so the limit for one group commit.
const bufferBytes = 4 << 20

// A Store appends bytes, and returns when they are durable.
type Store func(batch []byte) error

// NewRing fills the file with zeros and syncs it, so that later syncs need no metadata. The store overwrites the
// oldest bytes. The size must be a multiple of the page size.
func NewRing(file *os.File, size int) (Store, error) {
	// Larger writes could create large folios in the page cache, which make small writes and their syncs slower.
	page := make([]byte, os.Getpagesize())
	for range size / len(page) {
		if _, err := file.Write(page); err != nil {
			return nil, err
		}
	}

	descriptor := int(file.Fd())
	position := 0
	return func(batch []byte) error {
		for len(batch) > 0 {
			written, err := file.WriteAt(batch[:min(len(batch), size-position)], int64(position))
			if err != nil {
				return err
			}
			batch = batch[written:]
			position = (position + written) % size
		}
		return syscall.Fdatasync(descriptor)
	}, file.Sync()
}

// Follow stores and acknowledges the leader's bytes until an error occurs. The socket collects the next batch meanwhile.
func Follow(leader *Link, store Store) error {
	buffer := make([]byte, bufferBytes)
	var synced uint64
	for {
		batch, err := leader.receive(buffer)
		if err != nil {
			return err
		}
		if err := store(batch); err != nil {
			return err
		}
		synced += uint64(len(batch))
		if err := leader.sendCount(synced); err != nil {
			return err
		}
	}
}

// Lead serves one client after another, and returns the first error of a node or of `accept`.
func Lead(accept func() (*Link, error), followers [2]*Link, store Store) error {
	leader := &leader{followers: followers, unwritten: newQueue()}
	defer leader.unwritten.close()

	failures := make(chan error, 4)
	go func() { failures <- leader.serve(accept) }()
	go func() { failures <- leader.storeLocally(store) }()
	for index, follower := range followers {
		go func() { failures <- follower.receiveCounts(func(count uint64) { leader.advance(1+index, count) }) }()
	}
	return <-failures
}

type leader struct {
	followers [2]*Link
	unwritten *queue

	// Guards the remaining fields, and writes to the client. Positions count the bytes of all clients so far.
	mutex        sync.Mutex
	client       *Link
	clientStart  uint64
	synced       [3]uint64
	acknowledged uint64
}

func (l *leader) serve(accept func() (*Link, error)) error {
	buffer := make([]byte, bufferBytes)
	var received uint64
	for {
		client, err := accept()
		if err != nil {
			return err
		}
		l.mutex.Lock()
		l.client, l.clientStart, l.acknowledged = client, received, received
		l.mutex.Unlock()

		for {
			batch, err := client.receive(buffer)
			if err != nil {
				break
			}
			received += uint64(len(batch))
			// Each of these blocks when its node is too far behind, which is the back-pressure on the client.
			if err := errors.Join(l.unwritten.push(batch), l.followers[0].send(batch), l.followers[1].send(batch)); err != nil {
				return err
			}
		}
		client.Close()
	}
}

func (l *leader) storeLocally(store Store) error {
	var synced uint64
	for {
		batch, err := l.unwritten.popAll()
		if err != nil {
			return err
		}
		if err := store(batch); err != nil {
			return err
		}
		synced += uint64(len(batch))
		l.advance(0, synced)
	}
}

// advance records a node's synced position, and acknowledges the bytes that two nodes have synced.
func (l *leader) advance(node int, position uint64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	l.synced[node] = position
	a, b, c := l.synced[0], l.synced[1], l.synced[2]
	if majority := max(min(a, b), min(a, c), min(b, c)); majority > l.acknowledged {
		l.acknowledged = majority
		// `serve` detects a client that has disconnected.
		_ = l.client.sendCount(majority - l.clientStart)
	}
}
