package kvdb

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

// exchange is a request that waits for the test's response.
type exchange struct {
	*http.Request
	body    string
	respond func(status int, body string)
}

// script plays the server of a client whose groups leave only when the test says so.
type script struct {
	*testing.T
	*coalescer
	db       *Client
	requests chan exchange
}

var background = context.Background()

const putReceipt = `{"op": "put", "dot": "a-1"}`

// busy returns a script in which two such calls hang, so that the next ones form a group.
func busy(t *testing.T, occupy func(*Client) (any, error)) script {
	requests := make(chan exchange, 64)
	server := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if request.URL.Path == "/healthz" {
			return
		}
		content, _ := io.ReadAll(request.Body)
		reply := make(chan func(), 1)
		requests <- exchange{request, string(content), func(status int, body string) {
			reply <- func() { response.WriteHeader(status); fmt.Fprint(response, body) }
		}}
		select {
		case write := <-reply:
			write()
		case <-request.Context().Done():
		}
	}))
	t.Cleanup(server.Close)
	db, _ := New(Config{Servers: []string{server.URL}, RetryFor: time.Hour, ProbeTimeout: time.Minute})
	t.Cleanup(db.Close)
	s := script{t, db.servers[0].coalescer, db, requests}
	s.maxWait, s.slowAfter = time.Hour, time.Hour
	for range busyRequests {
		go occupy(db)
		s.next("keys")
	}
	return s
}

func put(ctx context.Context, key string, options ...Option) func(*Client) (any, error) {
	return func(db *Client) (any, error) { return db.Put(ctx, key, nil, options...) }
}

func get(key string) func(*Client) (any, error) {
	return func(db *Client) (any, error) {
		entry, err := db.Get(background, key)
		return entry.Key + "=" + string(entry.Value), err
	}
}

func (s script) next(route string) exchange {
	s.Helper()
	got := <-s.requests
	if got.URL.Path != s.db.base+route {
		s.Fatalf("got %v %s, want %s", got.URL, got.body, route)
	}
	return got
}

func (s script) waiting() (count int) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, lane := range s.lanes {
		if lane.forming != nil {
			count += len(lane.forming.items)
		}
	}
	return count
}

// join returns once the call is in a group. The function waits for its result, and checks it.
func (s script) join(call func(*Client) (any, error)) (expect func(string)) {
	before, ended := s.waiting(), make(chan string, 1)
	go func() {
		result, err := call(s.db)
		if failure := (*Error)(nil); errors.As(err, &failure) {
			result = strings.Fields(fmt.Sprintln(failure.Outcome, failure.Code, failure.Request))
		}
		ended <- fmt.Sprint(result)
	}()
	for s.waiting() == before {
		time.Sleep(time.Millisecond)
	}
	return func(want string) {
		s.Helper()
		s.equal(<-ended, want)
	}
}

func (s script) equal(got, want any) {
	s.Helper()
	if got != want {
		s.Errorf("got %v, want %v", got, want)
	}
}

// expire ends the wait of the forming group, and returns its request.
func (s script) expire(route string) exchange {
	s.mutex.Lock()
	for _, lane := range s.lanes {
		lane.forming.timer.Reset(0)
	}
	s.mutex.Unlock()
	return s.next(route)
}

var idA, idB, idC = strings.Repeat("a", 32), strings.Repeat("b", 32), strings.Repeat("c", 32)

func TestSharedWritesKeepTheirOptionsAndOutcomes(t *testing.T) {
	local := Durability("local")
	s := busy(t, put(background, "/k", local, IfAbsent()))
	a := s.join(put(background, "/a", local, Request(idA), IfAbsent(), TTL(time.Second)))
	b := s.join(func(db *Client) (any, error) {
		return db.Delete(background, "/b", local, Request(idB), IfMatch("a-1"), Seen())
	})
	shared := s.expire("write-many")
	s.equal(shared.URL.RawQuery, "durability=local")
	s.equal(shared.body, `{"writes":[{"op":{"put":"/a","value":"","encoding":"base64","ttl_ms":1000,"if_absent":true},"request":"`+
		idA+`"},{"op":{"delete":"/b","if_match":"a-1","seen":[]},"request":"`+idB+`"}]}`)
	shared.respond(200, `{"results": [{"written": `+putReceipt+`}, {"error": {"code": "condition_failed", "outcome": "not_written"}}]}`)
	a("{a-1 true }")
	b("[not_written condition_failed " + idB + "]")
}

func TestGetThatDoesNotFitInTheSharedResponseGoesAlone(t *testing.T) {
	s := busy(t, get("/k"))
	a, b, c := s.join(get("a")), s.join(get("/b")), s.join(get("/c"))
	s.expire("get-many").respond(200, `{"results": [{"found": {"value": "v"}}, {"absent": {}}]}`)
	a("/a=v")
	b("[not_written key_not_found]")
	s.next("keys").respond(403, `{"code": "forbidden", "outcome": "not_written"}`)
	c("[not_written forbidden]")
}

func TestWritesOfAFailedRequestGoAloneWithTheirOwnIds(t *testing.T) {
	for status, outcome := range map[int]string{403: "not_written", 404: "not_written", 413: "not_written", 502: "maybe_written"} {
		s := busy(t, put(background, "/k"))
		a, b := s.join(put(background, "/a", Request(idA))), s.join(put(background, "/b", Request(idB)))
		s.expire("write-many").respond(status, "")
		for range 2 {
			alone := s.next("keys")
			s.equal(alone.Header.Get("kvdb-retry-age-ms") != "", status == 502)
			if alone.URL.Query().Get("request") == idA {
				alone.respond(200, putReceipt)
			} else {
				alone.respond(403, `{"code": "forbidden", "outcome": "not_written"}`)
			}
		}
		a("{a-1 true }")
		b("[" + outcome + " forbidden " + idB + "]")
		go put(background, "/later")(s.db)
		s.next("keys")
	}
}

func TestCancelledCallLeavesItsGroupAndTheLastEndsTheRequest(t *testing.T) {
	s := busy(t, put(background, "/k"))
	cancellable := func(id string) func(outcome string) {
		ctx, cancel := context.WithCancel(background)
		expect := s.join(put(ctx, "/k", Request(id)))
		return func(outcome string) { cancel(); expect("[" + outcome + " " + id + "]") }
	}
	cancelA, cancelB, c := cancellable(idA), cancellable(idB), s.join(put(background, "/c"))
	cancelA("not_written")
	shared := s.expire("write-many")
	s.equal(strings.Contains(shared.body, idA), false)
	cancelB("maybe_written")
	shared.respond(200, `{"results": [{"written": {}}, {"written": `+putReceipt+`}]}`)
	c("{a-1 true }")

	cancelLast := cancellable(idC)
	shared = s.expire("write-many")
	cancelLast("maybe_written")
	<-shared.Context().Done()
}

func TestCloseGivesGroupedWritesTheirOutcomes(t *testing.T) {
	s := busy(t, put(background, "/k"))
	sent := s.join(put(background, "/a", Request(idA)))
	s.expire("write-many")
	unsent := s.join(put(background, "/b", Request(idB)))
	s.db.Close()
	sent("[maybe_written " + idA + "]")
	unsent("[not_written " + idB + "]")
}

func TestRenewalsAndUnlikeCallsDoNotJoinAGroup(t *testing.T) {
	s := busy(t, put(background, "/k", IfAbsent()))
	for _, call := range []func(*Client) (any, error){
		func(db *Client) (any, error) { return db.Touch(background, "/k", time.Hour, IfMatch("a-1")) },
		func(db *Client) (any, error) { return db.Put(background, "/k", make([]byte, maxItemBytes), IfAbsent()) },
		put(background, "/\xff", IfAbsent()),
		put(background, "/k", IfAbsent(), Deadline(time.Second)),
		put(background, "/k"),
	} {
		go call(s.db)
		s.next("keys")
	}
}

func TestFullGroupLeavesAtOnce(t *testing.T) {
	s := busy(t, put(background, "/k"))
	for range fullGroupItems + 1 {
		go put(background, "/k")(s.db)
	}
	s.equal(strings.Count(s.next("write-many").body, `"put"`), fullGroupItems)
}
