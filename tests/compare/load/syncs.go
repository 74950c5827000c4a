package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The kernel's seccomp_notif and seccomp_notif_resp.
type notification struct {
	id uint64
	_  [72]byte
}

type notificationResponse struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// runWithSlowSyncs runs a program, and keeps the number of its syncs in the file of -sync-count.
func runWithSlowSyncs(arguments []string) error {
	if len(arguments) == 0 || *syncCount == "" {
		return errors.New("-slow-syncs needs -sync-count and a program")
	}
	program := exec.Command(arguments[0], arguments[1:]...)
	program.Stdout, program.Stderr = os.Stdout, os.Stderr
	count, err := startWithSlowSyncs(program, *syncDelay)
	if err != nil {
		return err
	}

	file, err := os.Create(*syncCount)
	if err != nil {
		return err
	}
	go func() {
		for range time.Tick(100 * time.Millisecond) {
			if _, err := file.WriteAt(strconv.AppendInt(nil, count.Load(), 10), 0); err != nil {
				log.Fatal(err)
			}
		}
	}()
	return program.Wait()
}

// startWithSlowSyncs suspends each sync of the program and its descendants for `delay`, and returns their count. It uses
// seccomp_unotify(2), which unlike LD_PRELOAD also reaches programs that do not call the C library.
func startWithSlowSyncs(program *exec.Cmd, delay time.Duration) (*atomic.Int64, error) {
	var listener uintptr
	started := make(chan error)
	go func() {
		// A filter cannot be removed, so it gets a thread that ends with this goroutine.
		runtime.LockOSThread()
		var err error
		if listener, err = installSyncFilter(); err == nil {
			err = program.Start()
		}
		started <- err
	}()
	if err := <-started; err != nil {
		return nil, err
	}

	var count atomic.Int64
	go delaySyncs(listener, delay, &count)
	return &count, nil
}

// installSyncFilter cannot see writes to a file that was opened with O_SYNC or O_DSYNC.
func installSyncFilter() (listener uintptr, err error) {
	const load, ifEqual = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ
	// Offsets in seccomp_data, on a little-endian machine.
	const callNumber, sixthArgument = 0, 56
	filter := []unix.SockFilter{
		{Code: load, K: callNumber},
		{Code: ifEqual, K: unix.SYS_FSYNC, Jt: 7},
		{Code: ifEqual, K: unix.SYS_FDATASYNC, Jt: 6},
		{Code: ifEqual, K: unix.SYS_SYNCFS, Jt: 5},
		// RocketMQ syncs mapped files.
		{Code: ifEqual, K: unix.SYS_MSYNC, Jt: 4},
		{Code: ifEqual, K: unix.SYS_PWRITEV2, Jf: 2},
		{Code: load, K: sixthArgument},
		{Code: unix.BPF_JMP | unix.BPF_JSET, K: unix.RWF_DSYNC | unix.RWF_SYNC, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}

	// A signal must not restart a delay, and some kernels would otherwise slow all code of a filtered process.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW
	code := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&code)))
	if errno != 0 {
		return 0, fmt.Errorf("installing a seccomp filter, which needs Linux 5.19: %w", errno)
	}
	return listener, nil
}

// delaySyncs lets concurrent syncs wait concurrently, as they do on a network disk.
func delaySyncs(listener uintptr, delay time.Duration, count *atomic.Int64) {
	for {
		var call notification
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call)))
		if errno != 0 {
			// Either a signal has interrupted this call or the sync, or no process has the filter any more.
			events := []unix.PollFd{{Fd: int32(listener)}}
			if _, err := unix.Poll(events, 0); err == nil && events[0].Revents&unix.POLLHUP != 0 {
				return
			}
			continue
		}

		count.Add(1)
		due := time.Now().Add(delay)
		go func() {
			// Go's own timers round up to a millisecond.
			for remaining := time.Until(due); remaining > 0; remaining = time.Until(due) {
				length := unix.NsecToTimespec(remaining.Nanoseconds())
				_ = unix.Nanosleep(&length, nil)
			}
			// This fails only if the process was killed.
			response := notificationResponse{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&response)))
		}()
	}
}
