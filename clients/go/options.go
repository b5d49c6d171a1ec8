package kvdb

import (
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	maxTTL = 100 * 365 * 24 * time.Hour
	// Before release 0.7.0, simultaneous puts of a key can share a dot. This marks the dot of each put whose value did not stay.
	replacedSuffix = "-replaced"
	// The protocol has no other way to state a condition that never holds.
	unmatchedDot = "00000000000000000000000000000000-1"
)

var (
	dotPattern     = regexp.MustCompile(`^[0-9a-f]+-[0-9]+$`)
	requestPattern = regexp.MustCompile(`^[0-9a-f]{32}$`)
)

// Option modifies a call or an op. One that does not apply there is an error.
// Every read takes [Stale], [Confirmed], [At] and [Deadline], and every write [Request], [Durability] and [Deadline].
type Option struct {
	name, value string
	err         error
}

// The names of the options that every read and every write takes.
const (
	readOptions  = "stale confirmed at deadline_ms "
	writeOptions = "request durability deadline_ms "
)

// TTL gives a put a time to live.
func TTL(ttl time.Duration) Option { return duration("ttl_ms", "TTL", ttl, time.Millisecond, maxTTL) }

// IfAbsent makes a put succeed only if the key has no value.
func IfAbsent() Option { return Option{name: "if_absent", value: "true"} }

// IfMatch makes a write succeed only if the key's winning value has this dot.
func IfMatch(dot string) Option {
	if isReplaced(dot) {
		dot = unmatchedDot
	}
	return dots("if_match", dot)
}

// Seen makes a put or delete replace only the values with these dots. Others remain as siblings.
func Seen(replaced ...string) Option {
	return dots("seen", slices.DeleteFunc(slices.Clone(replaced), isReplaced)...)
}

// Request sets the id of a write, 32 hex digits, in place of a new one.
// An error's outcome covers only the attempts of its own call.
func Request(id string) Option {
	if !requestPattern.MatchString(id) {
		return Option{err: invalid("the request id %q must be 32 lowercase hex digits", id)}
	}
	return Option{name: "request", value: id}
}

// Durability overrides the database's durability for a write, as in "require(3)" or "local".
func Durability(level string) Option { return Option{name: "durability", value: level} }

// Deadline ends a call, with its retries, after this time. In a listing, it limits the first page, or each if [Paged].
// Unlike with a context's deadline, the server knows it, and so can report whether the write exists.
func Deadline(limit time.Duration) Option {
	return duration("deadline_ms", "Deadline", limit, minDeadline, time.Minute)
}

// Stale reads one holder's copy, without a quorum check.
func Stale() Option { return Option{name: "stale", value: "true"} }

// Confirmed reads only what is on a write quorum.
func Confirmed() Option { return Option{name: "confirmed", value: "true"} }

// At makes a read wait for the write with this dot.
func At(dot string) Option { return dots("at", strings.TrimSuffix(dot, replacedSuffix)) }

// After starts a listing after this key.
func After(key string) Option { return Option{name: "after", value: key} }

// Start begins a listing at this key, inclusive. It costs one more request than [After].
func Start(key string) Option {
	if key != "" {
		key = normalKey(key)
	}
	return Option{name: "start", value: key}
}

// Limit ends a listing after this many entries.
func Limit(count int) Option {
	if count < 1 {
		return Option{err: invalid("the Limit must be at least 1, not %d", count)}
	}
	return Option{name: "limit", value: strconv.Itoa(count)}
}

// KeysOnly lists entries without their values.
func KeysOnly() Option { return Option{name: "keys_only", value: "true"} }

// Delimiter collapses the deeper keys of a listing into common prefixes; see [Entry.IsPrefix].
func Delimiter() Option { return Option{name: "delimiter", value: "/"} }

// Regex lists only the keys that match a regular expression.
func Regex(pattern string) Option { return Option{name: "regex", value: pattern} }

// Paged reads each page of up to 1,000 entries from its own snapshot, so the listing can show a part of a batch. It then
// survives the failure of its server, and holds none of the server's listing slots between pages.
func Paged() Option { return Option{name: "paged", value: "true"} }

// Reverse lists in descending order.
func Reverse() Option { return Option{name: "reverse", value: "true"} }

// From resumes a watch after the event with this cursor. With "now", the watch starts without a listing.
func From(cursor string) Option { return Option{name: "from", value: cursor} }

// Exact watches one key in place of the keys below it.
func Exact() Option { return Option{name: "exact", value: "true"} }

// Siblings makes a watch also repeat a key's winner when a losing sibling arrives, expires or is removed.
func Siblings() Option { return Option{name: "siblings", value: "true"} }

func duration(name, label string, value, least, most time.Duration) Option {
	if value < least || value > most {
		return Option{err: invalid("the %s must be between %v and %v, not %v", label, least, most, value)}
	}
	return Option{name: name, value: strconv.FormatInt((value + time.Millisecond - 1).Milliseconds(), 10)}
}

func isReplaced(dot string) bool {
	plain, found := strings.CutSuffix(dot, replacedSuffix)
	return found && dotPattern.MatchString(plain)
}

func dots(name string, dots ...string) Option {
	for _, dot := range dots {
		if !dotPattern.MatchString(dot) {
			return Option{err: invalid("%q is not a dot; pass the dot of an entry or of a write", dot)}
		}
	}
	return Option{name: name, value: strings.Join(dots, ",")}
}

// constructor returns the name of the function that creates an option.
func constructor(name string) string {
	switch name {
	case "":
		return "Option{}"
	case "ttl_ms":
		return "TTL"
	}
	words := strings.Split(strings.TrimSuffix(name, "_ms"), "_")
	for index, word := range words {
		words[index] = strings.ToUpper(word[:1]) + word[1:]
	}
	return strings.Join(words, "")
}

// collect checks the options against the allowed names, which spaces separate.
func collect(options []Option, allowed string) (url.Values, error) {
	params, names := url.Values{}, strings.Fields(allowed)
	for _, option := range options {
		if option.err != nil {
			return nil, option.err
		}
		if !slices.Contains(names, option.name) {
			for index, name := range names {
				names[index] = constructor(name)
			}
			return nil, invalid("the option %s does not apply here; these do: %s", constructor(option.name), strings.Join(names, ", "))
		}
		params.Set(option.name, option.value)
	}
	if params.Has("if_absent") && params.Has("if_match") {
		return nil, invalid("IfAbsent and IfMatch are mutually exclusive")
	}
	return params, nil
}
