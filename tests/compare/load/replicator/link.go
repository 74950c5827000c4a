package replicator

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
)

// A Link is a connection that needs one system call for a batch, with or without TLS. One goroutine may send while
// another receives.
type Link struct {
	io.Closer
	stream io.ReadWriter
	// Nil without TLS.
	socket *bufferedSocket
	count  [8]byte
}

// NewLink completes the handshake of a side, `tls.Client` or `tls.Server`. A nil configuration selects plain TCP.
func NewLink(connection net.Conn, side func(net.Conn, *tls.Config) *tls.Conn, config *tls.Config) (*Link, error) {
	if config == nil {
		return &Link{Closer: connection, stream: connection}, nil
	}

	socket := &bufferedSocket{Conn: connection, reader: bufio.NewReaderSize(connection, bufferBytes)}
	stream := side(socket, config)
	if err := stream.Handshake(); err != nil {
		return nil, errors.Join(err, connection.Close())
	}
	socket.writer = bufio.NewWriterSize(connection, bufferBytes)
	return &Link{Closer: connection, stream: stream, socket: socket}, nil
}

func (l *Link) send(batch []byte) error {
	if _, err := l.stream.Write(batch); err != nil || l.socket == nil {
		return err
	}
	return l.socket.writer.Flush()
}

// receive waits for bytes, and returns all that have arrived and fit into the buffer.
func (l *Link) receive(buffer []byte) ([]byte, error) {
	length, err := l.stream.Read(buffer)
	if err != nil || l.socket == nil {
		return buffer[:length], err
	}

	// Each read returns only one TLS record. An error other than the end of the buffered bytes recurs in the next call.
	l.socket.isDraining = true
	for err == nil && length < len(buffer) {
		var more int
		more, err = l.stream.Read(buffer[length:])
		length += more
	}
	l.socket.isDraining = false
	return buffer[:length], nil
}

func (l *Link) sendCount(count uint64) error {
	binary.BigEndian.PutUint64(l.count[:], count)
	return l.send(l.count[:])
}

// receiveCounts passes each acknowledgement to the handler until an error occurs.
func (l *Link) receiveCounts(handle func(count uint64)) error {
	reader := bufio.NewReader(l.stream)
	var count [8]byte
	for {
		if _, err := io.ReadFull(reader, count[:]); err != nil {
			return err
		}
		handle(binary.BigEndian.Uint64(count[:]))
	}
}

// A bufferedSocket lies below crypto/tls, which would otherwise make a system call for each TLS record of 16 KiB.
type bufferedSocket struct {
	net.Conn
	reader *bufio.Reader
	// Nil during the handshake.
	writer *bufio.Writer
	// Whether a read times out instead of waiting. A TLS connection remains usable after a timeout.
	isDraining bool
}

func (s *bufferedSocket) Read(buffer []byte) (int, error) {
	if s.isDraining && s.reader.Buffered() == 0 {
		return 0, os.ErrDeadlineExceeded
	}
	return s.reader.Read(buffer)
}

func (s *bufferedSocket) Write(data []byte) (int, error) {
	if s.writer == nil {
		return s.Conn.Write(data)
	}
	return s.writer.Write(data)
}
