package kvdb

// Concurrent attempts share requests, as small segments do under Nagle's algorithm. Retries stay with each call. An attempt
// never joins a request that is in flight, so coalescing does not weaken consistency.

import (
	"context"
	"net/http"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// With this many requests in flight, a lane forms a group. A second hides the round trip; more would make groups smaller.
	busyRequests = 2
	// A full group leaves at once, so that client and server work at the same time. It fits nginx's default limit.
	fullGroupItems = 32
	fullGroupBytes = 192 << 10
	// A larger write gains nothing from sharing a request, and would delay the others.
	maxItemBytes = 24 << 10
	// Above this average, decoding the results of gets costs more than separate requests do.
	maxResultBytes = 2 << 10
	// maxGroupWait bounds the delay that slow requests cause later calls.
	maxGroupWait = 20 * time.Millisecond
	// A response waits for its slowest item, such as one whose partition has no quorum. A slow request therefore suspends coalescing.
	slowRequest = time.Second
	suspendFor  = 10 * time.Second
)

// laneID is what the items of a request have in common.
type laneID struct {
	kind  itemKind
	query string
}

// A lane exists only while it has a request in flight.
type lane struct {
	id       laneID
	requests int
	forming  *group
}

// group holds the attempts that share a request.
type group struct {
	// items are those whose callers still wait.
	items []*item
	bytes int
	timer *time.Timer
	// abort is nil until the group is sent.
	abort context.CancelFunc
	// done is closed once the items have their results.
	done chan struct{}
}

// item is an attempt in a group. With neither a result nor a failure, it had no effect and needs its own request.
type item struct {
	call    call
	result  *itemResult
	failure *Error
}

// coalescer combines the attempts at one server.
type coalescer struct {
	server             *server
	maxWait, slowAfter time.Duration

	mutex          sync.Mutex
	lanes          map[laneID]*lane
	suspendedUntil [itemKinds]time.Time
}

func newCoalescer(server *server) *coalescer {
	return &coalescer{server: server, maxWait: maxGroupWait, slowAfter: slowRequest, lanes: map[laneID]*lane{}}
}

// attempt is like [Client.attempt], but may share a request. The result then goes to call.accept in place of read.
func (c *coalescer) attempt(ctx context.Context, call call, read func(http.Header, *body) error) *Error {
	client := c.server.client
	if !client.canShare(call) || ctx.Err() != nil {
		return client.attempt(ctx, c.server, call, read)
	}
	own := &item{call: call}
	lane, group := c.enter(laneID{call.kind(), call.sharedParams().Encode()}, own)
	if group == nil {
		defer c.finish(lane, time.Now())
		return client.attempt(ctx, c.server, call, read)
	}
	select {
	case <-ctx.Done():
		return &Error{Outcome: c.leave(group, own), cause: context.Cause(ctx)}
	case <-group.done:
	}
	switch {
	case own.failure != nil:
		// Each call adds to its error.
		failure := *own.failure
		return &failure
	case own.result == nil:
		return client.attempt(ctx, c.server, call, read)
	case own.result.Error != nil:
		return own.result.Error.asError()
	}
	return call.accept(own.result)
}

// enter adds the item to a group. If it returns none, the caller sends its own request and then calls finish.
func (c *coalescer) enter(id laneID, own *item) (*lane, *group) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	l := c.lanes[id]
	if l == nil {
		l = &lane{id: id}
		c.lanes[id] = l
	}
	if l.requests < busyRequests || time.Now().Before(c.suspendedUntil[id.kind]) {
		l.requests++
		return l, nil
	}
	g := l.forming
	if g == nil {
		g = &group{done: make(chan struct{})}
		l.forming = g
		g.timer = time.AfterFunc(c.maxWait, func() {
			c.mutex.Lock()
			defer c.mutex.Unlock()
			if l.forming == g {
				c.flush(l)
			}
		})
	}
	g.items = append(g.items, own)
	if g.bytes += own.call.size(); len(g.items) == fullGroupItems || g.bytes >= fullGroupBytes {
		c.flush(l)
	}
	return l, g
}

// leave removes a cancelled attempt, and returns its outcome. The request ends with its last caller.
func (c *coalescer) leave(g *group, own *item) Outcome {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	g.items = slices.DeleteFunc(g.items, func(other *item) bool { return other == own })
	if g.abort == nil {
		return NotWritten
	}
	if len(g.items) == 0 {
		g.abort()
	}
	return MaybeWritten
}

// finish records the end of a request.
func (c *coalescer) finish(l *lane, started time.Time) {
	if time.Since(started) >= c.slowAfter {
		c.suspend(l.id.kind)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if l.requests--; l.requests < busyRequests && l.forming != nil {
		c.flush(l)
	}
	if l.requests == 0 {
		delete(c.lanes, l.id)
	}
}

func (c *coalescer) suspend(kind itemKind) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.suspendedUntil[kind] = time.Now().Add(suspendFor)
}

// flush sends the forming group in its own goroutine, which no single caller can cancel. It needs the mutex.
func (c *coalescer) flush(l *lane) {
	g := l.forming
	l.forming = nil
	if g.timer.Stop(); len(g.items) == 0 {
		return
	}
	l.requests++
	ctx, abort := context.WithCancel(context.Background())
	g.abort = abort
	go func(items []*item) {
		defer abort()
		defer c.finish(l, time.Now())
		c.send(ctx, l.id.kind, items)
		close(g.done)
		// These callers' next calls get to join the next group.
		runtime.Gosched()
	}(slices.Clone(g.items))
}

func (c *coalescer) send(ctx context.Context, kind itemKind, items []*item) {
	defer time.AfterFunc(c.slowAfter, func() { c.suspend(kind) }).Stop()
	client := c.server.client
	failure := client.attempt(ctx, c.server, sharedCall(kind, items), whole(func(_ http.Header, body []byte) error {
		results, err := parseResults(kind, body, len(items))
		if kind == getItem && len(body) > len(results)*maxResultBytes {
			c.suspend(kind)
		}
		for index := range results {
			items[index].result = &results[index]
			if written := results[index].Written; written != nil && kind == writeItem {
				client.observe(c.server, written.ServedBy)
			}
		}
		return err
	}))
	if failure == nil {
		return
	}
	c.suspend(kind)
	// An older server, a proxy's rule or one unreadable key need not fail every call.
	if failure.responded && (kind == getItem || failure.Outcome == NotWritten) {
		return
	}
	for _, item := range items {
		item.failure = failure
	}
}
