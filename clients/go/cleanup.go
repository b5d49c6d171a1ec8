package kvdb

import (
	"context"
	"time"
)

const (
	// cleanupTime limits each attempt, and the caller's wait. Long enough to leave a frozen member.
	cleanupTime = 3 * time.Second
	// After this, a server may no longer know the request id of the put.
	maxCleanupTime = time.Hour
	// Abandoned locks pile up during an outage, so the retries that free them take turns.
	maxCleanupRetries = 8
)

// cleanup frees a lock that no caller owns any more, even if that is only possible after an outage.
type cleanup struct {
	done chan struct{}
	// freed is valid once done is closed.
	freed bool
}

// cleanUp repeats free in the background until it has a result.
func (c *Client) cleanUp(free func(context.Context) error) *cleanup {
	job := &cleanup{done: make(chan struct{})}
	go func() {
		defer close(job.done)
		ctx, cancel := context.WithTimeout(c.life, maxCleanupTime)
		defer cancel()
		pauses := backoff{20 * time.Millisecond, time.Second}
		for again := job.attempt(ctx, free); again; {
			select {
			case c.cleanupSlots <- struct{}{}:
				again = sleep(ctx, pauses.next()) && job.attempt(ctx, free)
				<-c.cleanupSlots
			case <-ctx.Done():
				return
			}
		}
	}()
	return job
}

func (job *cleanup) attempt(ctx context.Context, free func(context.Context) error) (again bool) {
	ctx, cancel := context.WithTimeout(ctx, cleanupTime)
	defer cancel()
	err := free(ctx)
	job.freed = err == nil || asError(err).Code == "condition_failed"
	return !job.freed && (asError(err).Retry || ctx.Err() != nil)
}

// wait reports whether the lock was freed within cleanupTime. Callers wait, because a program may exit right afterwards.
func (job *cleanup) wait() bool {
	select {
	case <-job.done:
		return job.freed
	case <-time.After(cleanupTime):
		return false
	}
}
