package main

import (
	"os/exec"
	"testing"
	"time"
)

func TestEveryKindOfSyncIsDelayedAndNoWrite(t *testing.T) {
	script := `
import mmap, os, sys
file = os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)
os.pwritev(file, [b"x"], 0)
os.pwritev(file, [b"x"], 0, os.RWF_DSYNC)
os.fsync(file)
os.fdatasync(file)
mmap.mmap(file, 1).flush()`
	program := exec.Command("python3", "-c", script, t.TempDir()+"/file")
	count, err := startWithSlowSyncs(program, time.Millisecond)
	if err != nil {
		t.Fatal(err)
	}
	if err := program.Wait(); err != nil || count.Load() != 4 {
		t.Fatalf("%d syncs, error %v", count.Load(), err)
	}
}
