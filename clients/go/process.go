package kvdb

import "sync"

const (
	processHeader = "kvdb-process"
	// Behind a load balancer, the id keeps changing, and naming a process would mostly cost a second round of agreement.
	steadyResponses = 100
)

// process is the fleet member's process behind a server. Only the process that a write names may commit it without
// agreement, so all attempts with one request id name the same.
type process struct {
	mutex sync.Mutex
	id    string
	// awaited is how many more responses must have the id before a write names it.
	awaited int
}

func (p *process) observe(id string) {
	if id == "" {
		return
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.awaited = max(p.awaited-1, 0)
	if p.id != "" && p.id != id {
		p.awaited = steadyResponses
	}
	p.id = id
}

// name returns the header's value for new request ids; empty for no header.
func (p *process) name() string {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.awaited > 0 {
		return ""
	}
	return p.id
}
