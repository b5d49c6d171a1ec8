package kvdb

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	maxBodyBytes = 64 << 20
	// A server stops reading a larger request, so its refusal may be lost.
	maxValueBytes   = 1 << 20
	maxRequestBytes = 8 << 20
	maxQueryBytes   = 64 << 10
)

var jsonHeader = http.Header{"Content-Type": {"application/json"}}

// repeat says when a call may be attempted again.
type repeat int

const (
	always repeat = iota
	unlessWritten
	ifNotReady
	never
)

// call is a request that any server can take. The parameter "request" makes a write safe to repeat.
type call struct {
	method string
	// route is below the database, unless it starts with a slash.
	route  string
	params url.Values
	header http.Header
	body   []byte
	// effect says, for a write without a request id, what an unanswered attempt may have done.
	effect string
	repeat repeat
	// urgent means that the call does not queue behind others.
	urgent bool
	// began is set once an attempt may have been written. The server refuses a retry if the database was dropped since.
	began time.Time
	// process is the value of processHeader in every attempt; empty for no header.
	process string
	// deadline starts in send, unless several requests share it.
	deadline deadline
	// stream is a streamed body, in place of body.
	stream *uploadBody
	// responseTimeout is the constant of that name if zero.
	responseTimeout time.Duration
	// progress may be nil. The time for retries starts again after each attempt that has raised it to a new high.
	progress *int64
}

func post(route string, params url.Values, json []byte) call {
	return call{method: http.MethodPost, route: route, params: params, header: jsonHeader, body: json}
}

func (c call) isChange() bool {
	return c.method != http.MethodGet && c.method != http.MethodHead && c.route != "get-many" && c.route != "uploads"
}

// target returns the path and query of a call that is within the limits.
func (c call) target(base string) (string, *Error) {
	tooLong := func(part string, size, limit int) *Error {
		err := invalid("the %s has %d bytes; the limit is %d", part, size, limit)
		err.Code = part + "_too_long"
		return err
	}
	query := c.deadline.apply(c.params).Encode()
	switch {
	case c.route == "keys" && len(c.body) > maxValueBytes:
		err := tooLong("value", len(c.body), maxValueBytes)
		err.cause = fmt.Errorf("%w; store larger data as a file, with PutFile", err.cause)
		return "", err
	case len(c.body) > maxRequestBytes:
		return "", tooLong("body", len(c.body), maxRequestBytes)
	case len(query) > maxQueryBytes:
		return "", tooLong("query", len(query), maxQueryBytes)
	case strings.HasPrefix(c.route, "/"):
		base = ""
	}
	return strings.TrimSuffix(base+c.route, "/") + "?" + query, nil
}

type backoff struct{ delay, longest time.Duration }

func (b *backoff) next() time.Duration {
	pause := b.delay/2 + rand.N(b.delay/2)
	b.delay = min(2*b.delay, b.longest)
	return pause
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// failOver moves to the next server, unless another call already has.
func (c *Client) failOver(failed *server) {
	c.leave(failed, (slices.Index(c.servers, failed)+1)%len(c.servers))
}

// leave moves to the server with this index, unless another call has already left the failed one.
func (c *Client) leave(failed *server, to int) {
	now := time.Now()
	failed.failedAt.Store(&now)
	c.current.CompareAndSwap(int32(slices.Index(c.servers, failed)), int32(to))
}

// fetch sends a call and parses its whole response.
func (c *Client) fetch(ctx context.Context, call call, parse func(http.Header, []byte) error) error {
	return c.send(ctx, call, whole(parse))
}

func whole(parse func(http.Header, []byte) error) func(http.Header, *body) error {
	return func(header http.Header, body *body) error {
		content, err := readAll(body)
		if err != nil {
			return err
		}
		return parse(header, content)
	}
}

func readAll(body *body) ([]byte, error) {
	defer body.Close()
	content, err := io.ReadAll(io.LimitReader(body, maxBodyBytes+1))
	if len(content) > maxBodyBytes {
		return nil, fmt.Errorf("more than %d bytes", maxBodyBytes)
	}
	return content, err
}

// send makes a call, with retries. read gets the successful response, and owns its body.
func (c *Client) send(ctx context.Context, call call, read func(http.Header, *body) error) error {
	unknown, began := false, time.Now()
	call.deadline = cmp.Or(call.deadline, startDeadline(call.params))
	err := c.retry(ctx, call, func(server *server) (*Error, bool) {
		if unknown && call.isChange() {
			call.began = began
		}
		err := c.attempt(ctx, server, call, read)
		unknown = unknown || (err != nil && err.Outcome != NotWritten)
		if call.repeat == ifNotReady {
			return err, err != nil && err.Code == "not_ready" && !unknown
		}
		return err, call.repeat == always || (call.repeat == unlessWritten && !unknown)
	})
	switch {
	case err == nil:
		return nil
	case unknown && call.effect != "":
		err.Outcome, err.cause = MaybeWritten, fmt.Errorf("%w; %s", err.cause, call.effect)
		return err
	}
	return final(*err, call.params.Get("request"), unknown)
}

// retry tries each server once, and then again with backoff while the failure is temporary and there is time.
func (c *Client) retry(ctx context.Context, call call, attempt func(*server) (err *Error, again bool)) *Error {
	giveUp, pauses := time.Now().Add(c.retryFor), backoff{20 * time.Millisecond, time.Second}
	misconfigured := map[*server]bool{}
	progress := cmp.Or(call.progress, new(int64))
	furthest := *progress
	for tried := 1; ; tried++ {
		release := c.takeSlot(ctx, call)
		server := c.servers[c.current.Load()]
		err, again := attempt(server)
		release()
		if err == nil || errors.Is(err, errDeadline) {
			return err
		}
		if *progress > furthest {
			furthest = *progress
			giveUp = time.Now().Add(c.retryFor)
			pauses = backoff{20 * time.Millisecond, time.Second}
		}
		isDown := err.misconfigured || err.Code == "not_ready" || err.Code == "closed" || (err.Code == "" && err.Retry)
		// Overload, a full disk or a lost link may affect only this member.
		if isDown || (err.Retry && c.fleet.Load() != nil) {
			c.failOver(server)
		}
		if err.misconfigured {
			misconfigured[server] = true
		}
		if !again || len(misconfigured) == len(c.servers) || call.deadline.left() <= 0 {
			return err
		}
		if isDown && tried < len(c.servers) {
			continue
		}
		tried = 0
		pause := pauses.next()
		if !err.Retry || pause >= min(time.Until(giveUp), call.deadline.left()-minDeadline) {
			return err
		}
		if !sleep(ctx, pause) {
			err.cause = fmt.Errorf("%w, after: %w", context.Cause(ctx), err.cause)
			return err
		}
	}
}

// notAfter returns the time, by the server's clock, after which it must refuse an attempt that starts now.
func (c *Client) notAfter(ctx context.Context, server *server, limit deadline) (string, *Error) {
	var text string
	failure := c.attempt(ctx, server, call{method: http.MethodGet, route: "/healthz", deadline: limit}, whole(func(header http.Header, _ []byte) error {
		text = header.Get("kvdb-time-ms")
		return nil
	}))
	if failure != nil {
		// The change itself has not been sent.
		failure.Outcome = NotWritten
		return "", failure
	}
	now, err := strconv.ParseUint(text, 10, 63)
	if err != nil {
		return "", invalid("cannot apply MaxDelay, since %s/healthz has no valid kvdb-time-ms header; upgrade the server, or check the proxy", server.url)
	}
	return strconv.FormatUint(now+uint64(c.maxDelay.Milliseconds()), 10), nil
}

func (c *Client) attempt(parent context.Context, server *server, call call, read func(http.Header, *body) error) *Error {
	target, tooLong := call.target(c.base)
	if tooLong != nil {
		return tooLong
	}
	var notAfter string
	// The limit would end an upload that is still being sent.
	if c.maxDelay > 0 && call.isChange() && call.stream == nil {
		var failure *Error
		if notAfter, failure = c.notAfter(parent, server, call.deadline); failure != nil {
			return failure
		}
		// Less of the deadline is left now.
		target, _ = call.target(c.base)
	}
	if call.deadline.left() <= 0 {
		return temporary(NotWritten, "not sent to %s: %w", server.url, errDeadline)
	}
	ctx, abort := c.bind(parent)
	if !call.deadline.end.IsZero() {
		// A timer and not a context, since the body of a listing outlives its attempt.
		defer time.AfterFunc(call.deadline.left()+responseGrace, func() { abort(errDeadline) }).Stop()
	}
	var sent atomic.Bool
	trace := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent.Store(true) }})
	request, err := http.NewRequestWithContext(trace, call.method, server.url+target, bytes.NewReader(call.body))
	if err != nil {
		abort(nil)
		return invalid("invalid request: %w", err)
	}
	c.addHeaders(server, request.Header, call.header)
	if notAfter != "" {
		request.Header.Set("kvdb-not-after-ms", notAfter)
	}
	if call.process != "" {
		request.Header.Set(processHeader, call.process)
	}
	if !call.began.IsZero() {
		request.Header.Set("kvdb-retry-age-ms", strconv.FormatInt(time.Since(call.began).Milliseconds(), 10))
	}
	guard := func(uploaded int64) (done func()) {
		return server.guard(abort, uploaded, cmp.Or(call.responseTimeout, responseTimeout))
	}
	started := time.Now()
	var done func()
	if call.stream != nil {
		done = call.stream.attach(request, guard)
	} else {
		done = guard(int64(len(call.body)))
	}
	response, err := c.http.RoundTrip(request)
	done()
	if err != nil && (parent.Err() != nil || context.Cause(ctx) == errDeadline) {
		server.abandon(started)
	}
	if err == nil {
		if id := response.Header.Get("kvdb-fleet"); id != "" && response.StatusCode < 500 {
			c.fleet.CompareAndSwap(nil, &id)
		}
		server.process.observe(response.Header.Get(processHeader))
		stream := &body{response.Body, server, abort}
		isPart := response.StatusCode == http.StatusPartialContent && call.header.Get("Range") != ""
		if response.StatusCode != http.StatusOK && response.StatusCode != http.StatusCreated && !isPart {
			content, _ := readAll(stream)
			if call.method == http.MethodHead {
				// Only a body tells an absent key from an absent database.
				call.method = http.MethodGet
				return c.attempt(parent, server, call, read)
			}
			return refused(server.url, response.StatusCode, content)
		}
		// The response to write-many names holders only in its body.
		if call.isChange() && call.route != "write-many" && !call.hasPrecondition() {
			c.observe(server, response.Header.Get("kvdb-served-by"))
		}
		if err = read(response.Header, stream); err == nil {
			return nil
		}
	}
	abort(nil)
	if reported, ok := err.(*problem); ok {
		return reported.asError()
	}
	if context.Cause(ctx) == errDeadline {
		err = errDeadline
	}
	failure := temporary(NotWritten, "cannot reach %s: %w", server.url, err)
	if failure.misconfigured = isTLSRefusal(err); sent.Load() && !failure.misconfigured {
		failure = temporary(MaybeWritten, "no valid response from %s: %w", server.url, err)
	}
	for _, ctx := range []context.Context{c.life, parent} {
		if ctx.Err() != nil {
			failure.Retry, failure.cause = false, context.Cause(ctx)
		}
	}
	return failure
}

func (c *Client) addHeaders(server *server, header, own http.Header) {
	maps.Copy(header, own)
	if token := c.tokenFor(server.url); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
	// The client keeps to the first fleet that responds. Servers of any other refuse it.
	if id := c.fleet.Load(); id != nil {
		header.Set("kvdb-fleet", *id)
	} else if len(c.servers) > 1 {
		header.Set("kvdb-fleet", "any")
	}
}
