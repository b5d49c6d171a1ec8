package kvdb

// Tickets, subscriptions and subscribers of a standalone peer.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const pollInterval = 100 * time.Millisecond

// Subscriber is a node of a database's group.
type Subscriber struct {
	// PeerID is also the Author of the node's entries.
	PeerID string `json:"peer_id"`
	// Name is what the node calls itself, if anything. It need not be unique.
	Name string `json:"name"`
	// Right is "write", "read" or "removed".
	Right string `json:"right"`
	// State is "active", "paused" or "left", as the node last said.
	State string `json:"state"`
	// Link is "local" for the server itself, "offline", or "connected". A connected node with another list of subscribers is
	// "differs", or "refuses" if it does not accept the server.
	Link string `json:"link"`
	// LacksBlocks counts the server's blocks that the node has not acknowledged; nil if the two have not synced.
	LacksBlocks *int64 `json:"lacks_blocks"`
	// AdmittedBy is the peer id of the writer that last admitted the node or raised its right; empty for the founder.
	AdmittedBy string `json:"admitted_by,omitempty"`
	// Unaware is whether the node may write, and is not known to have heard of every removal and restriction.
	Unaware bool `json:"unaware,omitempty"`
}

// RemainingAccess is what the removal or restriction of a node leaves open.
type RemainingAccess struct {
	PeerID string `json:"peer_id"`
	// Admitted has the peer ids of the subscribers that the node has admitted, directly or through one of them.
	Admitted []string `json:"admitted"`
	// Databases are the others that the server still shares with the node.
	Databases []string `json:"databases"`
}

// Subscription is the server's subscription to a database.
type Subscription struct {
	Database string `json:"database"`
	// HasTickets is whether the database is shared by tickets, and not through a network key or an allow list.
	HasTickets bool `json:"has_tickets"`
	// Right and State are as in [Subscriber].
	Right    string `json:"right"`
	State    string `json:"state"`
	CaughtUp bool   `json:"caught_up"`
	// Obstacle says why the server cannot catch up until a user acts.
	Obstacle string `json:"obstacle"`
	// MissingBlocks counts the blocks that the server has yet to fetch.
	MissingBlocks int64 `json:"missing_blocks"`
	// UnsentBlocks counts the blocks that the group would lose with the server's copy.
	UnsentBlocks int64        `json:"unsent_blocks"`
	Subscribers  []Subscriber `json:"subscribers"`
	// Owner is the peer id of the only node that may change the group or purge; empty if release 0.8.0 or earlier
	// founded it without one.
	Owner string `json:"owner,omitempty"`
	// RemainingAccess is set only in the result of a removal or restriction.
	RemainingAccess *RemainingAccess `json:"remaining_access,omitempty"`
}

// ReadOnly makes [Client.Share] return a ticket whose subscribers cannot write.
func ReadOnly() Option { return Option{name: "read_only", value: "true"} }

// LeavePeers confirms that [Client.Share] may end the database's sync with peers that have no ticket.
func LeavePeers() Option { return Option{name: "leave_peers", value: "true"} }

// Uses makes [Client.Share] return a ticket that admits this many nodes instead of one.
func Uses(count int) Option {
	if count < 1 {
		return Option{err: invalid("the Uses must be at least 1, not %d", count)}
	}
	return Option{name: "uses", value: strconv.Itoa(count)}
}

// ForPeer makes [Client.Share] admit the node with this peer id at once. The ticket is only for it, and needs no connection.
// With an address before the id, as in "/ip4/203.0.113.7/tcp/7071/p2p/ID", the server dials the node there from now on.
func ForPeer(id string) Option { return Option{name: "peer_id", value: id} }

// Owned has no effect, since every new group has an owner.
func Owned() Option { return Option{name: "owned", value: "true"} }

// NewGroup makes [Client.Share] leave the database's group and found a new one from the server's copy, also on a reader or a
// removed node.
func NewGroup() Option { return Option{name: "new_group", value: "true"} }

// LeaveGroup makes [Client.Subscribe] move the server's copy from its present group to the ticket's. If that group lacks some of
// its writes, the call fails with the code "would_lose" unless it has [Merge] or [SetAside].
func LeaveGroup() Option { return Option{name: "leave_group", value: "true"} }

// SetAside makes [Client.Subscribe] undo the writes that the new group lacks, and save their values in a salvage file.
func SetAside() Option { return Option{name: "set_aside", value: "true"} }

// Merge makes [Client.Subscribe] give the group the server's own values under the database's name.
// A ticket for the database "default" always needs it, unless the server already shares that.
func Merge() Option { return Option{name: "merge", value: "true"} }

// Force makes [Client.Unsubscribe] remove the copy even if no connected writer has all its writes, or the server is the owner.
// It makes [Client.DeleteUploads] include the uploads of other nodes, which destroys a version that is still arriving.
// It makes an undo discard the replaced values if the trash cannot hold them.
func Force() Option { return Option{name: "force", value: "true"} }

// Share returns a secret ticket, with which one node can subscribe to this database within the [TTL], or a day. The server must
// be reachable when it is used. The server that first shares a database owns its group: only it admits, restricts, removes and
// purges. The call also takes [Uses], [ReadOnly], [LeavePeers], [ForPeer] and [NewGroup].
func (c *Client) Share(ctx context.Context, options ...Option) (ticket string, err error) {
	ticket, _, err = c.ShareWithReach(ctx, options...)
	return ticket, err
}

// ShareWithReach is like [Client.Share], and also says from where the ticket works, for the user who passes it on. For example:
// "the ticket works only on this network, at 192.168.1.5, while this node is running". Advice may follow on a second line.
// The reach is empty if the ticket needs no connection, or the server is too old to say.
func (c *Client) ShareWithReach(ctx context.Context, options ...Option) (ticket, reach string, err error) {
	params, err := collect(options, "ttl_ms uses read_only leave_peers peer_id owned new_group")
	if err != nil {
		return "", "", err
	}
	if params.Has("peer_id") && params.Get("peer_id") == "" {
		return "", "", invalid("the peer id is empty")
	}
	body, _ := json.Marshal(struct {
		Database   string      `json:"database"`
		TTL        json.Number `json:"ttl_ms,omitempty"`
		Uses       json.Number `json:"uses,omitempty"`
		ReadOnly   bool        `json:"read_only"`
		LeavePeers bool        `json:"leave_peers"`
		PeerID     string      `json:"peer_id,omitempty"`
		Owned      bool        `json:"owned,omitempty"`
		NewGroup   bool        `json:"new_group,omitempty"`
	}{
		c.database, json.Number(params.Get("ttl_ms")), json.Number(params.Get("uses")), params.Has("read_only"),
		params.Has("leave_peers"), params.Get("peer_id"), params.Has("owned"), params.Has("new_group"),
	})
	shared, err := askPeer[struct {
		Ticket string
		Notes  []string
	}](ctx, c, post("/v1/tickets", nil, body))
	return shared.Ticket, strings.Join(shared.Notes, "\n"), err
}

// IssuedTicket is a ticket without its secret.
type IssuedTicket struct {
	ID string `json:"id"`
	// Right is "write" or "read".
	Right string `json:"right"`
	// ExpiresMs is in Unix ms.
	ExpiresMs int64 `json:"expires_ms"`
	// UsesLeft counts the further nodes that it admits; nil for a ticket of release 0.8.0 or earlier, which admits any number.
	UsesLeft *int `json:"uses_left,omitempty"`
}

// Tickets lists the valid tickets that the server has issued for this database, oldest first.
func (c *Client) Tickets(ctx context.Context) ([]IssuedTicket, error) {
	listed, err := askPeer[struct{ Tickets []IssuedTicket }](ctx, c, call{method: http.MethodGet, route: "tickets"})
	return listed.Tickets, err
}

// RevokeTicket revokes a ticket by its text or its id. The nodes that it has admitted stay.
func (c *Client) RevokeTicket(ctx context.Context, ticketOrID string) (Subscription, error) {
	body, _ := json.Marshal(map[string]string{"ticket_or_id": ticketOrID})
	return askPeer[Subscription](ctx, c, post("revoke-ticket", nil, body))
}

// obstacleGrace is how long an obstacle must last to end a wait. A writer that connects just after a reader removes most.
const obstacleGrace = 2 * time.Second

// Subscribe subscribes to a ticket's database, and waits to catch up. With an empty ticket, it resumes the client's database
// after [Client.Pause] or [Client.Unsubscribe]. It takes [Merge], [LeaveGroup] and [SetAside].
//
// The client keeps using its own database, so pass the result's to [Client.Database]. If the context ends during the wait,
// or at an obstacle, the error has the code "not_caught_up", and the download continues. If the server already has the ticket's
// database and reaches no subscriber, the call returns with CaughtUp false.
func (c *Client) Subscribe(ctx context.Context, ticket string, options ...Option) (Subscription, error) {
	params, err := collect(options, "merge leave_group set_aside")
	if err != nil {
		return Subscription{}, err
	}
	body, _ := json.Marshal(struct {
		TicketOrName string `json:"ticket_or_name"`
		Merge        bool   `json:"merge"`
		LeaveGroup   bool   `json:"leave_group,omitempty"`
		SetAside     bool   `json:"set_aside,omitempty"`
	}{cmp.Or(ticket, c.database), params.Has("merge"), params.Has("leave_group"), params.Has("set_aside")})
	response, err := askPeer[struct {
		Subscription
		Offline bool
	}](ctx, c, post("/v1/subscriptions", nil, body))
	if err != nil {
		return Subscription{}, err
	}
	if response.Offline {
		return response.Subscription, nil
	}
	return c.catchUp(ctx, response.Subscription)
}

// catchUp polls the subscription until it has caught up.
func (c *Client) catchUp(ctx context.Context, status Subscription) (Subscription, error) {
	var err error
	unblocked := time.Now()
	for name := status.Database; err == nil; {
		switch {
		case status.Right == "removed":
			cause := fmt.Errorf("this node was removed from the group of %s; get a new ticket, or found a new group with NewGroup", name)
			return Subscription{}, &Error{Code: "forbidden", Reason: "removed", Outcome: NotWritten, cause: cause}
		case status.State == "paused" || status.State == "left":
			return Subscription{}, invalid("%s was paused or unsubscribed before it had caught up; resume it with Subscribe", name)
		case status.CaughtUp:
			if confirmed, err := c.isConfirmed(ctx, name); err != nil {
				return Subscription{}, err
			} else if confirmed {
				return status, nil
			}
			unblocked = time.Now()
		case status.Obstacle == "":
			unblocked = time.Now()
		case time.Since(unblocked) >= obstacleGrace:
			cause := fmt.Errorf("%s has not caught up: %s", name, optionNames.Replace(status.Obstacle))
			return Subscription{}, &Error{Code: "not_caught_up", Outcome: NotWritten, Retry: true, cause: cause}
		}
		missing := status.MissingBlocks
		sleep(ctx, pollInterval)
		status, err = askPeer[Subscription](ctx, c, call{method: http.MethodGet, route: "/v1/databases/" + name + "/subscribers"})
		if err != nil && ctx.Err() != nil {
			cause := fmt.Errorf("%s has not caught up yet, with %d blocks to fetch: %w", name, missing, context.Cause(ctx))
			err = &Error{Code: "not_caught_up", Outcome: NotWritten, Retry: true, cause: cause}
		}
	}
	return Subscription{}, err
}

// isConfirmed has the server ask its peers, because a write that has just returned at one may still be on its way.
func (c *Client) isConfirmed(ctx context.Context, name string) (bool, error) {
	route, params := "/v1/databases/"+name+"/subscribers", url.Values{"confirmed": {"true"}}
	status, err := askPeer[Subscription](ctx, c, call{method: http.MethodGet, route: route, params: params})
	var failure *Error
	switch {
	case errors.As(err, &failure) && failure.Code == "bad_request":
		// Release 0.6.0 lacks the parameter.
		return true, nil
	case err != nil && (ctx.Err() != nil || failure != nil && failure.Retry):
		return false, nil
	}
	return status.CaughtUp, err
}

// Pause stops syncing this database until [Client.Subscribe], also across restarts. The copy stays readable and writable.
func (c *Client) Pause(ctx context.Context) error {
	_, err := askPeer[struct{}](ctx, c, call{method: http.MethodPost, route: "pause"})
	return err
}

// Unsubscribe removes the server's copy. Without [Force], it fails with the code "would_lose" if no connected writer has all
// its writes, or the server is the owner.
func (c *Client) Unsubscribe(ctx context.Context, options ...Option) error {
	params, err := collect(options, "force")
	if err == nil {
		_, err = askPeer[struct{}](ctx, c, call{method: http.MethodPost, route: "unsubscribe", params: params})
	}
	return err
}

// Subscribers lists this database's subscribers, with the state of the server's own subscription.
func (c *Client) Subscribers(ctx context.Context) (Subscription, error) {
	return askPeer[Subscription](ctx, c, call{method: http.MethodGet, route: "subscribers"})
}

// RemoveSubscriber removes a subscriber for the whole group, and voids all earlier tickets.
//
// peer is its peer id, a unique start or end of that, or its unique name. In the result, the subscribers that have heard of the
// change have the link "connected".
func (c *Client) RemoveSubscriber(ctx context.Context, peer string) (Subscription, error) {
	return askPeer[Subscription](ctx, c, call{method: http.MethodDelete, route: "subscribers/" + url.PathEscape(peer)})
}

// MakeReadOnly makes a subscriber read-only for the whole group; otherwise like [Client.RemoveSubscriber].
func (c *Client) MakeReadOnly(ctx context.Context, peer string) (Subscription, error) {
	return askPeer[Subscription](ctx, c, call{method: http.MethodPost, route: "subscribers/" + url.PathEscape(peer) + "/read-only"})
}

func askPeer[T any](ctx context.Context, c *Client, request call) (response T, err error) {
	if len(c.servers) > 1 {
		return response, invalid("each peer has its own subscriptions; use a client with one server")
	}
	request.repeat, request.urgent = ifNotReady, true
	if request.isChange() {
		request.effect = "the change may have been made"
	}
	err = c.fetch(ctx, request, func(_ http.Header, body []byte) error {
		// Each of these responses names its database.
		var named struct{ Database string }
		if json.Unmarshal(body, &named) != nil || named.Database == "" {
			return errNotKvdb
		}
		return json.Unmarshal(body, &response)
	})
	return response, err
}
