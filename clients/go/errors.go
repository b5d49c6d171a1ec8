package kvdb

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strings"
)

// Outcome says whether the write of a failed call exists.
type Outcome string

// The outcomes of a failed call.
const (
	NotWritten   Outcome = "not_written"
	MaybeWritten Outcome = "maybe_written"
	// Written means that the call failed after the write, for example because it is on too few disks so far.
	Written Outcome = "written"
)

// Reason says why a condition failed, or why a sharing call was refused, as in "expired_ticket". docs/reference/errors.md
// in the repository lists the reasons for those refusals.
type Reason string

// The reasons for a failed condition.
const (
	// ReasonAbsent means that the key has no value.
	ReasonAbsent Reason = "absent"
	// ReasonChanged means that the key has a value that the condition does not allow.
	ReasonChanged Reason = "changed"
)

// Targets for [errors.Is].
var (
	// ErrNotFound means that the key is absent.
	ErrNotFound = errors.New("key not found")
	// ErrConditionFailed means that the condition did not hold, and that no attempt of the call was written.
	ErrConditionFailed = errors.New("condition failed")
	// ErrMaybeWritten means that the outcome is not [NotWritten].
	ErrMaybeWritten = errors.New("the write may exist")
	// ErrLeaseLost means that a lease may have passed to another owner.
	ErrLeaseLost = errors.New("lease lost")
	// ErrClosed means that the client, watch, map, lease or registration was closed.
	ErrClosed = errors.New("closed")
)

// Error is a failed call.
type Error struct {
	// Code is the server's error code, such as "unauthorized"; empty if it sent none.
	Code string
	// Outcome says whether the call's write exists.
	Outcome Outcome
	// Retry says whether the same call may succeed later.
	Retry bool
	// Request is the request id of a write. Repeating the write with it takes effect at most once.
	Request string
	// Key is the key of the first op whose condition failed, if one did.
	Key string
	// Reason says why that condition failed, or why a sharing call was refused; empty if the server did not say.
	Reason Reason
	// Current is the dot of that key's value; empty if it has none.
	Current string
	// Final means that a condition failed and no attempt with this request id can take effect, even an unanswered one.
	Final bool

	cause error
	// dot is that of an unconfirmed write.
	dot string
	// misconfigured means that the attempt would fail again at this server until an operator acts.
	misconfigured bool
}

func (e *Error) Error() string {
	if e.cause == nil {
		return "kvdb: " + e.Code
	}
	text := e.cause.Error()
	// The cause of a lease's context is an Error too.
	if inner := (*Error)(nil); errors.As(e.cause, &inner) {
		text = strings.Replace(text, inner.Error(), strings.TrimPrefix(inner.Error(), "kvdb: "), 1)
	}
	// A server speaks only for the attempt that it has refused.
	if e.Outcome == MaybeWritten {
		text = strings.Replace(text, "; nothing was written", "", 1)
	}
	return "kvdb: " + text
}

// Unwrap returns the cause, which can be the error of a context or of the network.
func (e *Error) Unwrap() error { return e.cause }

// Is matches [ErrNotFound], [ErrConditionFailed] and [ErrMaybeWritten].
func (e *Error) Is(target error) bool {
	switch target {
	case ErrNotFound:
		return e.Code == "key_not_found"
	case ErrConditionFailed:
		return e.Code == "condition_failed" && e.Outcome == NotWritten
	case ErrMaybeWritten:
		return e.Outcome != NotWritten
	}
	return false
}

// invalid returns an error that a retry would repeat.
func invalid(format string, args ...any) *Error {
	return &Error{Outcome: NotWritten, cause: fmt.Errorf(format, args...)}
}

func temporary(outcome Outcome, format string, args ...any) *Error {
	return &Error{Outcome: outcome, Retry: true, cause: fmt.Errorf(format, args...)}
}

// ended returns the error for a context that is done.
func ended(ctx context.Context) *Error {
	return &Error{Outcome: NotWritten, cause: context.Cause(ctx)}
}

func asError(err error) *Error {
	if known, ok := errors.AsType[*Error](err); ok {
		return known
	}
	return &Error{Outcome: NotWritten, cause: err}
}

type problem struct {
	Status                int
	Code, Detail, Current string
	Outcome               Outcome
	Reason                Reason
	Retry, Final          bool
	Write                 struct{ Dot string }
}

func (p *problem) Error() string { return p.Detail }

// Servers name the key of a failed condition only in the text.
var conditionPattern = regexp.MustCompile(`(?s)^the condition on (.*) does not hold: `)

var creationPattern = regexp.MustCompile(`create it with PUT /v1/databases/[\w.-]+`)

// optionNames replaces each flag of the CLI that stands alone in a server's message with this client's option.
var optionNames = strings.NewReplacer(
	"`--force`", "`Force()`",
	"`--leave-group`", "`LeaveGroup()`",
	"`--leave-peers`", "`LeavePeers()`",
	"`--merge`", "`Merge()`",
	"`--new-group`", "`NewGroup()`",
	"`--peer`", "`ForPeer`",
	"`--set-aside`", "`SetAside()`",
	"`--uses`", "`Uses`",
)

func (p *problem) asError() *Error {
	retry := p.Retry || (p.Status >= 500 && p.Status != http.StatusNotImplemented)
	detail := creationPattern.ReplaceAllString(p.Detail, "create it with CreateDatabase")
	// The message of a failed condition quotes a key.
	if p.Code != "condition_failed" {
		detail = optionNames.Replace(detail)
	}
	err := &Error{Code: p.Code, Outcome: p.Outcome, Retry: retry, Reason: p.Reason, cause: errors.New(detail), dot: p.Write.Dot}
	err.Final = p.Final && p.Code == "condition_failed"
	if p.Detail == `unknown parameter "siblings"` || p.Detail == `unknown parameter "sent"` {
		// Another server may have been upgraded.
		err.Retry, err.misconfigured = true, true
		err.cause = errors.New(detail + "; this call needs a server of release 0.7.0 or later")
	}
	if named := conditionPattern.FindStringSubmatch(p.Detail); named != nil {
		err.Key, err.Reason, err.Current = named[1], ReasonChanged, p.Current
		if p.Current == "" {
			err.Reason = ReasonAbsent
		}
	}
	return err
}

// crypto/tls does not export the type of a received alert.
var handshakeAlertPattern = regexp.MustCompile(`certificate|error decrypting|handshake failure|protocol version`)

// isTLSRefusal reports whether the handshake was refused, so that no request ran.
// In TLS 1.3, that can arrive in place of a response.
func isTLSRefusal(err error) bool {
	var alert *net.OpError
	var record tls.RecordHeaderError
	return errors.As(err, new(*tls.CertificateVerificationError)) || (errors.As(err, &record) && record.Conn != nil) ||
		(errors.As(err, &alert) && alert.Op == "remote error" && handshakeAlertPattern.MatchString(alert.Error()))
}

func refused(server string, status int, body []byte) *Error {
	var p problem
	switch {
	case json.Unmarshal(body, &p) == nil && p.Code != "" && p.Outcome != "":
		return p.asError()
	case status == 413 || status == 414 || status == 431:
		return invalid("%s rejected the request with status %d; raise the proxy's size limit", server, status)
	}
	outcome := NotWritten
	if status >= 500 {
		// A proxy may have forwarded the request before it failed.
		outcome = MaybeWritten
	}
	err := temporary(outcome, "unexpected status %d from %s; check that it is a kvdb node", status, server)
	// Some proxies respond with 404 while they have no backend.
	err.misconfigured = status < 500 && status != 404 && status != 408 && status != 429
	return err
}

// final returns the error of a call, given that of its last attempt and whether any attempt may have been written.
func final(last Error, request string, unknown bool) *Error {
	last.Request = request
	if request == "" {
		last.Outcome = NotWritten
	} else if unknown && last.Outcome != Written && !last.Final {
		// Any other refusal says nothing about an earlier attempt that is still in transit.
		last.Outcome = MaybeWritten
		last.cause = fmt.Errorf("%w; request %s may have been written", last.cause, request)
	}
	return &last
}
