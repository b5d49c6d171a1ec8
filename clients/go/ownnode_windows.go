package kvdb

import (
	"os"
	"syscall"
	"unsafe"
)

var lockFileEx = syscall.NewLazyDLL("kernel32.dll").NewProc("LockFileEx")

func userData() string { return os.Getenv("LOCALAPPDATA") }

// openShared lets a node that is starting replace the file meanwhile.
func openShared(path string) (*os.File, error) {
	name, err := syscall.UTF16PtrFromString(path)
	if err != nil {
		return nil, err
	}
	const shareAll = syscall.FILE_SHARE_READ | syscall.FILE_SHARE_WRITE | syscall.FILE_SHARE_DELETE
	handle, err := syscall.CreateFile(name, syscall.GENERIC_READ, shareAll, nil, syscall.OPEN_EXISTING, 0, 0)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(handle), path), nil
}

// isLocked reports whether another process has locked the byte at offset 2^62. Closing the file releases the lock of this test.
func isLocked(file *os.File) bool {
	const failImmediately, errorLockViolation = 1, syscall.Errno(33)
	start := syscall.Overlapped{OffsetHigh: 1 << 30}
	ok, _, err := lockFileEx.Call(file.Fd(), failImmediately, 0, 1, 0, uintptr(unsafe.Pointer(&start)))
	return ok == 0 && err == errorLockViolation
}
