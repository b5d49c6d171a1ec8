// Package kvdb is a client for the kvdb key-value store.
//
// A [Client] fails over between the members of a fleet and retries each write under one request id. Every error is an
// [*Error], which says whether the write may exist. clients/README.md in the repository has the rules for failover,
// leases, errors and slow networks.
package kvdb

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Config describes how to reach a database.
type Config struct {
	// Servers are the URLs of members of one fleet, such as http://127.0.0.1:7070. HOST:PORT means HTTP, or HTTPS if TLS is set.
	Servers []string
	// Database is the name of the database; "default" if empty.
	Database string
	// Token is a bearer token. If it is empty, a request to the URL of a node that runs in KVDB_DATA_DIR or in the default data
	// directory has the token from that directory.
	Token string
	// TLS sets certificate authorities and a client certificate; by default the system's authorities.
	TLS *tls.Config
	// RetryFor is how long a call starts new attempts after temporary failures; 10 s if zero.
	RetryFor time.Duration
	// NoRetry makes a call try each server only once.
	NoRetry bool
	// ProbeTimeout is how long a health probe may go unanswered before a waiting call leaves its server; if zero, 1 s,
	// or 6 s with one server. Raise it for links with long round trips.
	ProbeTimeout time.Duration
	// MaxDelay makes the server refuse an attempt of a change that it has not carried out within this time, wherever the
	// request was held up; no limit if zero. It costs one more request per attempt, and needs kvdb 0.5.0.
	MaxDelay time.Duration
}

// Client is a client of one database. It is safe for concurrent use.
type Client struct {
	servers      []*server
	current      atomic.Int32
	nextSearch   atomic.Pointer[time.Time]
	fleet        atomic.Pointer[string]
	database     string
	base         string
	token        string
	directories  []string
	retryFor     time.Duration
	probeTimeout time.Duration
	maxDelay     time.Duration
	http         *http.Transport
	cleanupSlots chan struct{}
	// lanes holds the slots of each lane.
	lanes sync.Map
	// isDerived means that the connections belong to the client that this one was derived from.
	isDerived bool
	// life ends when the client is closed.
	life  context.Context
	close context.CancelCauseFunc
}

var (
	databasePattern = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}$`)
	addressPattern  = regexp.MustCompile(`^[^/]+:[0-9]+$`)
	tokenPattern    = regexp.MustCompile(`^[!-~]*$`)
)

func invalidDatabase(name string) *Error {
	return invalid("the database name %q must be 1 to 128 of A-Z a-z 0-9 . _ -, without a leading dot", name)
}

// New checks the configuration and returns a client. Connections open on first use.
func New(config Config) (*Client, error) {
	if config.Database == "" {
		config.Database = "default"
	}
	switch {
	case len(config.Servers) == 0:
		return nil, invalid("no server given; pass a URL such as http://127.0.0.1:7070")
	case !databasePattern.MatchString(config.Database):
		return nil, invalidDatabase(config.Database)
	case !tokenPattern.MatchString(config.Token):
		return nil, invalid("the token must be printable ASCII without spaces or line breaks")
	// Attempts that begin further apart are not certain to take effect only once.
	case config.RetryFor < 0 || config.RetryFor > time.Hour:
		return nil, invalid("RetryFor must be between 0 and 1h, not %v", config.RetryFor)
	case config.ProbeTimeout != 0 && (config.ProbeTimeout < 100*time.Millisecond || config.ProbeTimeout > time.Minute):
		return nil, invalid("ProbeTimeout must be between 100ms and 1m, not %v", config.ProbeTimeout)
	case config.MaxDelay < 0:
		return nil, invalid("MaxDelay must be at least 0, not %v", config.MaxDelay)
	case config.NoRetry && config.RetryFor != 0:
		return nil, invalid("NoRetry and RetryFor are mutually exclusive")
	case !config.NoRetry && config.RetryFor == 0:
		config.RetryFor = 10 * time.Second
	}
	if len(config.Servers) == 1 {
		config.ProbeTimeout = cmp.Or(config.ProbeTimeout, soleServerProbeTimeout)
	}
	if config.TLS = config.TLS.Clone(); config.TLS != nil {
		// net/http adds h2 to a configuration that it has used, but this transport speaks only HTTP/1.1.
		config.TLS.NextProtos = []string{"http/1.1"}
	}
	c := &Client{
		database:     config.Database,
		base:         "/v1/databases/" + config.Database + "/",
		token:        config.Token,
		directories:  dataDirectories(),
		retryFor:     config.RetryFor,
		probeTimeout: cmp.Or(config.ProbeTimeout, probeTimeout),
		maxDelay:     config.MaxDelay,
		cleanupSlots: make(chan struct{}, maxCleanupRetries),
		// No Proxy: web proxies from the environment are not meant for database traffic.
		http: &http.Transport{
			DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
			TLSClientConfig:     config.TLS,
			TLSHandshakeTimeout: connectTimeout,
			MaxIdleConnsPerHost: 64,
			// A server closes idle connections after 30 s.
			IdleConnTimeout: 20 * time.Second,
		},
	}
	scheme := "http://"
	if config.TLS != nil {
		scheme = "https://"
	}
	for _, text := range config.Servers {
		text = strings.TrimRight(strings.TrimSpace(text), "/")
		if addressPattern.MatchString(text) {
			text = scheme + text
		}
		parsed, err := url.Parse(text)
		if err == nil && parsed.User != nil {
			return nil, invalid("a server's URL cannot contain credentials; pass a token")
		}
		if err != nil || (parsed.Scheme != "http" && parsed.Scheme != "https") || parsed.Host == "" || strings.ContainsAny(text, "?#") {
			return nil, invalid("the server %q must be a URL such as http://127.0.0.1:7070", text)
		}
		if _, err := strconv.ParseUint("0"+parsed.Port(), 10, 16); err != nil {
			return nil, invalid("the port of the server %q is out of range", text)
		}
		c.addServer(text)
	}
	c.life, c.close = context.WithCancelCause(context.Background())
	return c, nil
}

func (c *Client) addServer(url string) {
	c.servers = append(c.servers, &server{url: url, client: c, waiting: map[*waiter]struct{}{}})
}

// Database returns a client of another database, with this client's servers, options and connections. It sends no request,
// so call [Client.CreateDatabase] on the result if the database may be missing.
//
// Closing this client also closes the new one, but closing the new one leaves this client open. As with a context, close
// the new one when you no longer need it, to release its memory.
func (c *Client) Database(name string) (*Client, error) {
	if !databasePattern.MatchString(name) {
		return nil, invalidDatabase(name)
	}
	derived := &Client{
		database:     name,
		base:         "/v1/databases/" + name + "/",
		token:        c.token,
		directories:  c.directories,
		retryFor:     c.retryFor,
		probeTimeout: c.probeTimeout,
		maxDelay:     c.maxDelay,
		http:         c.http,
		cleanupSlots: c.cleanupSlots,
		isDerived:    true,
	}
	for _, server := range c.servers {
		derived.addServer(server.url)
	}
	derived.current.Store(c.current.Load())
	derived.fleet.Store(c.fleet.Load())
	derived.life, derived.close = context.WithCancelCause(c.life)
	return derived, nil
}

// Close ends all calls, watches and renewals. The keys of unreleased leases remain until they expire.
func (c *Client) Close() {
	c.close(ErrClosed)
	if !c.isDerived {
		c.http.CloseIdleConnections()
	}
}

// bind returns a context that also ends when the client is closed.
func (c *Client) bind(parent context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	if c.life.Err() != nil {
		cancel(ErrClosed)
	}
	stop := context.AfterFunc(c.life, func() { cancel(ErrClosed) })
	return ctx, func(cause error) {
		stop()
		cancel(cause)
	}
}
