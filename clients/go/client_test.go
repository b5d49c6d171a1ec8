package kvdb_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	kvdb "kvdb.invalid/kvdb.git/clients/go"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func connect(t *testing.T, server string) *kvdb.Client {
	db := must(kvdb.New(kvdb.Config{Servers: []string{server}}))
	t.Cleanup(db.Close)
	return db
}

func mock(t *testing.T, handler http.HandlerFunc) *kvdb.Client {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return connect(t, server.URL)
}

func TestBadArgumentIsNamedBeforeAnythingIsSent(t *testing.T) {
	db := mock(t, func(_ http.ResponseWriter, request *http.Request) { t.Errorf("sent %v", request.URL) })
	servers := []string{"http://127.0.0.1:1"}
	for message, err := range map[string]error{
		"no server given":     errorOf(kvdb.New(kvdb.Config{})),
		"RetryFor must be":    errorOf(kvdb.New(kvdb.Config{Servers: servers, RetryFor: -1})),
		"MaxDelay must be":    errorOf(kvdb.New(kvdb.Config{Servers: servers, MaxDelay: -1})),
		"printable ASCII":     errorOf(kvdb.New(kvdb.Config{Servers: servers, Token: "secret\n"})),
		"database name":       errorOf(kvdb.New(kvdb.Config{Servers: servers, Database: "a/b"})),
		"TTL must be between": errorOf(db.Touch(ctx, "/k", -time.Second)),
		"at least 1s, not 30": errorOf(db.Lock(ctx, "/k", 30)),
		"mutually exclusive":  errorOf(db.Put(ctx, "/k", nil, kvdb.IfAbsent(), kvdb.IfMatch("a-1"))),
		"TTL does not apply":  errorOf(db.Delete(ctx, "/k", kvdb.TTL(time.Hour))),
		"is not a dot":        errorOf(db.Batch(ctx, []kvdb.Op{kvdb.DeleteOp("/k", kvdb.IfMatch(""))})),
		"op 0 is empty":       errorOf(db.Batch(ctx, []kvdb.Op{{}})),
		"is not UTF-8":        errorOf(db.Batch(ctx, []kvdb.Op{kvdb.DeleteOp("/\xff")})),
	} {
		if err == nil || !strings.Contains(err.Error(), message) || errors.Is(err, kvdb.ErrMaybeWritten) {
			t.Errorf("got %v, want %q", err, message)
		}
	}
}

func TestCancelledWriteIsMaybeWrittenOnlyOnceSent(t *testing.T) {
	call, cancel := context.WithCancel(ctx)
	db := mock(t, func(_ http.ResponseWriter, request *http.Request) {
		must(io.ReadAll(request.Body))
		cancel()
		<-request.Context().Done()
	})
	for _, sent := range []bool{true, false} {
		_, err := db.Put(call, "/k", []byte("v"))
		if !errors.Is(err, context.Canceled) || errors.Is(err, kvdb.ErrMaybeWritten) != sent {
			t.Errorf("sent: %v, got %v", sent, err)
		}
	}
}

func TestLocalMapSignalsChangesAndOutages(t *testing.T) {
	events := make(chan string, 1)
	db := mock(t, func(response http.ResponseWriter, request *http.Request) {
		response.Header().Set("Content-Type", "text/event-stream")
		for {
			select {
			case kind := <-events:
				must(io.WriteString(response, "id: 1\nevent: "+kind+"\ndata: {\"key\": \"/a/b\", \"value\": \"v\"}\n\n"))
				if response.(http.Flusher).Flush(); kind == "end" {
					return
				}
			case <-request.Context().Done():
				return
			}
		}
	})
	events <- "listed"
	local := must(db.LocalMap(ctx, "/a"))
	for _, step := range []struct {
		kind, value string
		stale       bool
	}{{"put", "v", false}, {"end", "v", true}, {"position", "v", false}, {"delete", "", false}} {
		changed := local.Changed()
		events <- step.kind
		<-changed
		if value, _ := local.Get("a//b"); string(value) != step.value || local.Stale() != step.stale {
			t.Errorf("got %q and %v, want %v", value, local.Stale(), step)
		}
	}
	local.Close()
	if <-local.Changed(); !local.Stale() {
		t.Error("a closed map is not stale")
	}
}

func TestErrorNamesThePackageOnce(t *testing.T) {
	lost, cancel := context.WithCancelCause(ctx)
	cancel(&kvdb.Error{Code: "lost"})
	if _, err := mock(t, http.NotFound).Get(lost, "/k"); err.Error() != "kvdb: lost" {
		t.Errorf("got %v", err)
	}
}

func TestUpdateWritesNothingIfTheChangeFails(t *testing.T) {
	db := mock(t, func(response http.ResponseWriter, request *http.Request) {
		if request.Method != http.MethodGet {
			t.Errorf("sent %s %v", request.Method, request.URL)
		}
		must(io.WriteString(response, `{"siblings": []}`))
	})
	_, err := db.Update(ctx, "/k", func(*kvdb.Entry) ([]byte, error) { return nil, io.EOF })
	if !errors.Is(err, io.EOF) || errors.Is(err, kvdb.ErrMaybeWritten) {
		t.Errorf("got %v", err)
	}
}

func TestCreateSendsThePartitioningAndReportsAnUnknownOutcome(t *testing.T) {
	call, cancel := context.WithCancel(ctx)
	db := mock(t, func(response http.ResponseWriter, request *http.Request) {
		switch request.Method + " " + request.URL.Path + string(must(io.ReadAll(request.Body))) {
		case `PUT /v1/databases/default{"partitions": 4, "partition_depth": 2}`:
			response.WriteHeader(http.StatusCreated)
			must(io.WriteString(response, `{}`))
		case "PUT /v1/databases/default":
			cancel()
			<-request.Context().Done()
		default:
			http.NotFound(response, request)
		}
	})
	if err := db.CreatePartitioned(ctx, 4, 2); err != nil {
		t.Error(err)
	}
	if err := db.CreateDatabase(call); !errors.Is(err, kvdb.ErrMaybeWritten) {
		t.Errorf("got %v", err)
	}
}
