package kvdb

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const maxBodyBytes = 64 << 20

// call is a request that any server can take. Every write has the parameter "request", which makes it safe to repeat.
type call struct {
	method, route string
	params        url.Values
	header        http.Header
	body          []byte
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
	index := slices.Index(c.servers, failed)
	c.current.CompareAndSwap(int32(index), int32((index+1)%len(c.servers)))
}

// fetch sends a call and parses its whole response.
func (c *Client) fetch(ctx context.Context, call call, parse func(http.Header, []byte) error) error {
	return c.send(ctx, call, func(header http.Header, body *body) error {
		content, err := readAll(body)
		if err != nil {
			return err
		}
		return parse(header, content)
	})
}

func readAll(body *body) ([]byte, error) {
	defer body.Close()
	content, err := io.ReadAll(io.LimitReader(body, maxBodyBytes+1))
	if len(content) > maxBodyBytes {
		return nil, fmt.Errorf("more than %d bytes", maxBodyBytes)
	}
	return content, err
}

// send tries each server once, and then again with backoff while the failure is temporary and there is time.
// read gets the successful response, and owns its body.
func (c *Client) send(ctx context.Context, call call, read func(http.Header, *body) error) error {
	giveUp, pauses := time.Now().Add(c.retryFor), backoff{20 * time.Millisecond, time.Second}
	for tried, unknown := 1, false; ; tried++ {
		server := c.servers[c.current.Load()]
		err := c.attempt(ctx, server, call, read)
		if err == nil {
			return nil
		}
		unknown = unknown || err.Outcome != NotWritten
		if err.Code == "not_ready" || err.Code == "closed" || (err.Code == "" && err.Retry) {
			c.failOver(server)
			if tried < len(c.servers) {
				continue
			}
		} else if err.Retry && c.fleet.Load() != nil {
			// Overload, a full disk or a lost link may affect only this member.
			c.failOver(server)
		}
		tried = 0
		pause := pauses.next()
		if !err.Retry || pause >= time.Until(giveUp) {
			return final(*err, call, unknown)
		}
		if !sleep(ctx, pause) {
			err.cause = fmt.Errorf("%w, after: %w", context.Cause(ctx), err.cause)
			return final(*err, call, unknown)
		}
	}
}

func (c *Client) attempt(parent context.Context, server *server, call call, read func(http.Header, *body) error) *Error {
	ctx, abort := c.bind(parent)
	var sent atomic.Bool
	trace := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent.Store(true) }})
	target := server.url + strings.TrimSuffix(c.base+call.route, "/") + "?" + call.params.Encode()
	request, err := http.NewRequestWithContext(trace, call.method, target, bytes.NewReader(call.body))
	if err != nil {
		abort(nil)
		return invalid("invalid request: %w", err)
	}
	c.addHeaders(request.Header, call.header)
	started, done := time.Now(), server.guard(abort)
	response, err := c.http.RoundTrip(request)
	done()
	if err != nil && parent.Err() != nil {
		server.abandon(started)
	}
	if err == nil {
		if id := response.Header.Get("kvdb-fleet"); id != "" && response.StatusCode < 500 {
			c.fleet.CompareAndSwap(nil, &id)
		}
		stream := &body{response.Body, server, abort}
		if response.StatusCode != http.StatusOK && response.StatusCode != http.StatusCreated {
			content, _ := readAll(stream)
			return refused(server.url, response.StatusCode, content)
		}
		if err = read(response.Header, stream); err == nil {
			return nil
		}
	}
	abort(nil)
	failure := temporary(NotWritten, "cannot reach %s: %w", server.url, err)
	if sent.Load() {
		failure = temporary(MaybeWritten, "no valid response from %s: %w", server.url, err)
	}
	for _, ctx := range []context.Context{c.life, parent} {
		if ctx.Err() != nil {
			failure.Retry, failure.cause = false, context.Cause(ctx)
		}
	}
	return failure
}

func (c *Client) addHeaders(header, own http.Header) {
	for name, values := range own {
		header[name] = values
	}
	if c.token != "" {
		header.Set("Authorization", "Bearer "+c.token)
	}
	// The client keeps to the first fleet that responds. Servers of any other refuse it.
	if id := c.fleet.Load(); id != nil {
		header.Set("kvdb-fleet", *id)
	} else if len(c.servers) > 1 {
		header.Set("kvdb-fleet", "any")
	}
}
