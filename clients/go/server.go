package kvdb

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	probeAfter   = 600 * time.Millisecond
	probeTimeout = time.Second
	// Longer, because a false alarm fails the attempt with nowhere else to go.
	soleServerProbeTimeout = 6 * time.Second
	connectTimeout         = 10 * time.Second
	// Above the longest deadline of a server, and three keep-alives of a watch.
	responseTimeout = 75 * time.Second
)

var errFrozen = errors.New("it stopped responding")

// server detects that a server has frozen.
//
// Silence alone does not distinguish that from a slow call. While calls wait, one goroutine probes /healthz, and aborts
// them only if that goes unanswered too.
type server struct {
	url    string
	client *Client

	mutex   sync.Mutex
	waiting map[*waiter]struct{}
	probing bool
	// abandoned is when the first call began that was cancelled since the last probe; zero if there is none.
	abandoned time.Time
}

type waiter struct {
	since time.Time
	abort context.CancelCauseFunc
}

// guard calls abort if the server freezes before done is called.
func (s *server) guard(abort context.CancelCauseFunc) (done func()) {
	w := &waiter{time.Now(), abort}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.waiting[w] = struct{}{}
	s.startProbing()
	return func() {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		delete(s.waiting, w)
	}
}

// abandon has the server probed although a call no longer waits. Otherwise callers with short timeouts would never
// leave a frozen server.
func (s *server) abandon(started time.Time) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.abandoned.IsZero() {
		s.abandoned = started
	}
	s.startProbing()
}

// startProbing needs the mutex.
func (s *server) startProbing() {
	if !s.probing {
		s.probing = true
		go s.probeWhileWaiting()
	}
}

func (s *server) probeWhileWaiting() {
	for delay := probeAfter; ; {
		time.Sleep(delay)
		longest, found := s.longestWait()
		if !found {
			return
		}
		if delay = probeAfter - longest; delay > 0 {
			continue
		}
		frozen := s.isFrozen()
		if frozen {
			s.client.failOver(s)
		}
		s.mutex.Lock()
		s.abandoned = time.Time{}
		for w := range s.waiting {
			if frozen || time.Since(w.since) > responseTimeout {
				w.abort(errFrozen)
			}
		}
		s.mutex.Unlock()
		delay = probeAfter
	}
}

// longestWait ends the probing if no call waits.
func (s *server) longestWait() (longest time.Duration, found bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for w := range s.waiting {
		longest = max(longest, time.Since(w.since))
	}
	if !s.abandoned.IsZero() {
		longest = max(longest, time.Since(s.abandoned))
	}
	s.probing = len(s.waiting) > 0 || !s.abandoned.IsZero()
	return longest, s.probing
}

func (s *server) isFrozen() bool {
	timeout := probeTimeout
	if len(s.client.servers) == 1 {
		timeout = soleServerProbeTimeout
	}
	ctx, cancel := context.WithTimeout(s.client.life, timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.url+"/healthz", nil)
	if err != nil {
		return false
	}
	response, err := s.client.http.RoundTrip(request)
	if err != nil {
		// A refusal is a sign of life: a server that shuts down stops listening, but finishes its requests.
		var failure net.Error
		return errors.As(err, &failure) && failure.Timeout()
	}
	defer response.Body.Close()
	// Reading the body keeps the connection for the next probe.
	_, _ = io.CopyN(io.Discard, response.Body, 4096)
	return false
}

// body is the body of a response, whose reads fail if its server freezes.
type body struct {
	source io.ReadCloser
	server *server
	abort  context.CancelCauseFunc
}

func (b *body) Read(buffer []byte) (int, error) {
	defer b.server.guard(b.abort)()
	return b.source.Read(buffer)
}

func (b *body) Close() error {
	defer b.abort(nil)
	return b.source.Close()
}
