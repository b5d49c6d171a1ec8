package kvdb

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeAfter   = 600 * time.Millisecond
	probeTimeout = time.Second
	// Longer, because a false alarm fails the attempt with nowhere else to go.
	soleServerProbeTimeout = 6 * time.Second
	// Silence is counted in ticks, so that a paused process is not mistaken for a frozen server.
	probeTick = 125 * time.Millisecond
	// On a slow link, a probe queues behind the call's upload. Each step of this size adds one probe timeout.
	uploadStepBytes       = 32 << 10
	maxUploadProbeTimeout = 12 * time.Second
	// Long enough for a resolver to pass over two dead name servers. Probes detect a dead host sooner.
	connectTimeout = 30 * time.Second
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
	// peerID and failedAt are nil until known.
	peerID   atomic.Pointer[string]
	failedAt atomic.Pointer[time.Time]
	process  process

	mutex   sync.Mutex
	waiting map[*waiter]struct{}
	probing bool
	// abandoned is when the first call began that was cancelled since the last probe; zero if there is none.
	abandoned time.Time
}

type waiter struct {
	since time.Time
	abort context.CancelCauseFunc
	// silence is how long probes have gone unanswered during this wait.
	silence, maxSilence time.Duration
	// limit ends the wait even if the server responds to probes.
	limit time.Duration
}

// guard calls abort if the server freezes before done is called.
func (s *server) guard(abort context.CancelCauseFunc, uploadBytes int64, limit time.Duration) (done func()) {
	timeout := s.client.probeTimeout
	extended := min(timeout*time.Duration(1+uploadBytes/uploadStepBytes), maxUploadProbeTimeout)
	w := &waiter{since: time.Now(), abort: abort, maxSilence: max(timeout, extended), limit: limit}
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
		s.probe()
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

// probe sends one probe, and aborts each call whose timeout passes before the response.
func (s *server) probe() {
	s.mutex.Lock()
	abandoned := !s.abandoned.IsZero()
	s.abandoned = time.Time{}
	s.mutex.Unlock()
	// A slow name server says nothing about this server, so silence counts only after the lookup.
	var resolved atomic.Bool
	ctx, cancel := context.WithCancel(httptrace.WithClientTrace(s.client.life, &httptrace.ClientTrace{
		ConnectStart: func(string, string) { resolved.Store(true) },
		GotConn:      func(httptrace.GotConnInfo) { resolved.Store(true) },
	}))
	defer cancel()
	go func() {
		defer cancel()
		s.getHealth(ctx)
	}()
	for silence := time.Duration(0); sleep(ctx, probeTick); {
		if !resolved.Load() {
			continue
		}
		if silence += probeTick; abandoned && silence >= s.client.probeTimeout {
			s.client.failOver(s)
		}
		if silence >= s.countSilence(false) {
			return
		}
	}
	s.countSilence(true)
}

// countSilence records a tick or a response, and returns the longest silence that a waiting call allows.
func (s *server) countSilence(responded bool) time.Duration {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	longest := s.client.probeTimeout
	for w := range s.waiting {
		if w.silence += probeTick; responded {
			w.silence = 0
		}
		if w.silence >= w.maxSilence || time.Since(w.since) > w.limit {
			w.abort(errFrozen)
		}
		longest = max(longest, w.maxSilence)
	}
	return longest
}

// getHealth ignores errors. A refusal is a sign of life: a server that shuts down stops listening, but finishes its requests.
func (s *server) getHealth(ctx context.Context) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.url+"/healthz", nil)
	if err != nil {
		return
	}
	if response, err := s.client.http.RoundTrip(request); err == nil {
		defer response.Body.Close()
		// Reading the body keeps the connection for the next probe.
		_, _ = io.CopyN(io.Discard, response.Body, 4096)
	}
}

// body is the body of a response, whose reads fail if its server freezes.
type body struct {
	source io.ReadCloser
	server *server
	abort  context.CancelCauseFunc
}

func (b *body) Read(buffer []byte) (int, error) {
	defer b.server.guard(b.abort, 0, responseTimeout)()
	return b.source.Read(buffer)
}

func (b *body) Close() error {
	defer b.abort(nil)
	return b.source.Close()
}
