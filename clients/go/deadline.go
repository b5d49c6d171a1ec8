package kvdb

import (
	"context"
	"fmt"
	"maps"
	"math"
	"net/url"
	"strconv"
	"time"
)

const (
	// A server accepts no shorter deadline.
	minDeadline = 100 * time.Millisecond
	// A server responds at the deadline, and only that response says whether the write exists.
	responseGrace = 500 * time.Millisecond
)

// errDeadline marks an attempt that the client has ended, which says nothing about its server.
var errDeadline = fmt.Errorf("the Deadline has passed (%w)", context.DeadlineExceeded)

// deadline is the time limit of a call, across its attempts. The zero value is no limit.
type deadline struct{ end time.Time }

// startDeadline starts the [Deadline] among a call's options, if there is one.
func startDeadline(params url.Values) deadline {
	if !params.Has("deadline_ms") {
		return deadline{}
	}
	limit, _ := strconv.Atoi(params.Get("deadline_ms"))
	return deadline{time.Now().Add(time.Duration(limit) * time.Millisecond)}
}

func (d deadline) left() time.Duration {
	if d.end.IsZero() {
		return math.MaxInt64
	}
	return time.Until(d.end)
}

// passed returns a channel that never delivers if there is no limit.
func (d deadline) passed() <-chan time.Time {
	if d.end.IsZero() {
		return nil
	}
	return time.After(d.left())
}

// apply returns the parameters of an attempt, which tell the server the time that is left.
func (d deadline) apply(params url.Values) url.Values {
	if params.Has("deadline_ms") {
		params = maps.Clone(params)
		params.Set("deadline_ms", strconv.FormatInt(max(d.left(), minDeadline).Milliseconds(), 10))
	}
	return params
}
