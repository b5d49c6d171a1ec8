//go:build linux || darwin

package kvdb

import (
	"os"
	"path/filepath"
	"syscall"
)

func userData() string { return filepath.Join(os.Getenv("HOME"), ".local", "share") }

func openShared(path string) (*os.File, error) { return os.Open(path) }

// isLocked reports whether another process has an exclusive lock. Closing the file releases the lock of this test.
func isLocked(file *os.File) bool {
	return syscall.Flock(int(file.Fd()), syscall.LOCK_SH|syscall.LOCK_NB) == syscall.EWOULDBLOCK
}
