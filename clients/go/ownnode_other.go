//go:build !linux && !darwin && !windows

package kvdb

import (
	"errors"
	"os"
)

// No node runs on these systems.

func userData() string { return "" }

func openShared(string) (*os.File, error) { return nil, errors.ErrUnsupported }

func isLocked(*os.File) bool { return false }
