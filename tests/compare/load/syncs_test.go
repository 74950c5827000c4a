package main

import (
	"errors"
	"os"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestEveryKindOfSyncIsDelayedAndNoWrite(t *testing.T) {
	const fileVariable = "FILE_TO_SYNC"
	if path := os.Getenv(fileVariable); path != "" {
		if err := writeAndSync(path); err != nil {
			t.Fatal(err)
		}
		return
	}

	program := exec.Command(os.Args[0], "-test.run", t.Name())
	program.Env = append(os.Environ(), fileVariable+"="+t.TempDir()+"/file")
	program.Stdout = t.Output()
	count, err := startWithSlowSyncs(program, time.Millisecond)
	if err != nil {
		t.Fatal(err)
	}
	if err := program.Wait(); err != nil || count.Load() != 4 {
		t.Fatalf("%d syncs, error %v", count.Load(), err)
	}
}

// writeAndSync makes one plain write, and four kinds of sync.
func writeAndSync(path string) error {
	file, err := unix.Open(path, unix.O_CREAT|unix.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	data := [][]byte{{'x'}}
	_, plainErr := unix.Pwritev2(file, data, 0, 0)
	_, syncedErr := unix.Pwritev2(file, data, 0, unix.RWF_DSYNC)
	mapped, mapErr := unix.Mmap(file, 0, 1, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	return errors.Join(plainErr, syncedErr, mapErr, unix.Fsync(file), unix.Fdatasync(file), unix.Msync(mapped, unix.MS_SYNC))
}
