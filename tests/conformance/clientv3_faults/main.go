// Writes with etcd's Go client while the followers are paused and while the leader is killed, and checks that no call
// is applied twice. Every call puts a key of its own, so a version above 1 means that the client sent it again.
//
// usage: clientv3_faults ENDPOINTS PIDS (both comma separated, in the same order)
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Longer than any timeout of the server, which is when the client retries.
const timeout = 60 * time.Second
const writersPerMember = 4

// Each pause lasts for the server's request timeout, so pauses are limited by their number and not by their duration.
const pausesMax = 40

type member struct {
	endpoint string
	pid      int
	client   *clientv3.Client
	// Responses to puts as they arrive, before the client's retry logic sees them.
	succeeded, failed, unknown atomic.Int64
}

func must(what string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
}

func waitFor(what string, condition func() bool) {
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			log.Fatalf("timed out waiting for %s", what)
		}
	}
}

func (m *member) count(ctx context.Context, method string, request, response interface{}, conn *grpc.ClientConn,
	invoker grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoker(ctx, method, request, response, conn, options...)
	if method == "/etcdserverpb.KV/Put" {
		switch status.Code(err) {
		case codes.OK:
			m.succeeded.Add(1)
		case codes.Unavailable:
			m.failed.Add(1)
		default:
			m.unknown.Add(1)
		}
	}
	return err
}

func connect(endpoint, pid string) *member {
	m := &member{endpoint: endpoint}
	var err error
	m.pid, err = strconv.Atoi(pid)
	must("process id", err)
	quiet := zap.NewProductionConfig()
	quiet.Level = zap.NewAtomicLevelAt(zap.ErrorLevel)
	m.client, err = clientv3.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(m.count)},
		LogConfig:   &quiet,
	})
	must("connect", err)
	return m
}

func roles(members []*member) (leader *member, followers []*member) {
	waitFor("a leader", func() bool {
		leader, followers = nil, nil
		for _, m := range members {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			response, err := m.client.Status(ctx, m.endpoint)
			cancel()
			must("status", err)
			if response.Leader == response.Header.MemberId {
				leader = m
			} else {
				followers = append(followers, m)
			}
		}
		return len(followers) == len(members)-1
	})
	return leader, followers
}

func signal(members []*member, signal syscall.Signal) {
	for _, m := range members {
		must(signal.String(), syscall.Kill(m.pid, signal))
	}
}

func waitForWrites(members []*member) {
	for _, m := range members {
		before := m.succeeded.Load()
		waitFor("writes at "+m.endpoint, func() bool { return m.succeeded.Load() >= before+20 })
	}
}

// Pauses the followers until the leader has reported an unknown outcome. A pause has no such effect unless a write is
// in the leader's log, and with partitions it may still be waiting for its revision. Then no write is applied, and the
// followers are paused again.
func pauseFollowers(members []*member) {
	for pause := 0; pause < pausesMax; pause++ {
		leader, followers := roles(members)
		// The writers advance in step with the leader's responses, so each pause begins at another point of their cycle.
		time.Sleep(time.Duration(rand.Int63n(int64(50 * time.Millisecond))))
		failed, unknown := leader.failed.Load(), leader.unknown.Load()
		signal(followers, syscall.SIGSTOP)
		waitFor("the leader's timeout", func() bool {
			return leader.failed.Load()+leader.unknown.Load() >= failed+unknown+writersPerMember
		})
		signal(followers, syscall.SIGCONT)
		waitForWrites(members)
		if leader.unknown.Load() > unknown {
			return
		}
	}
	log.Fatalf("no unknown outcome in %d pauses", pausesMax)
}

func main() {
	pids := strings.Split(os.Args[2], ",")
	var members []*member
	for at, endpoint := range strings.Split(os.Args[1], ",") {
		members = append(members, connect(endpoint, pids[at]))
	}

	var calls atomic.Int64
	var acknowledged sync.Map
	var writers sync.WaitGroup
	running, stop := context.WithCancel(context.Background())
	write := func(m *member) {
		defer writers.Done()
		for running.Err() == nil {
			key := fmt.Sprintf("once/%d", calls.Add(1))
			if _, err := m.client.Put(running, key, "value"); err == nil {
				acknowledged.Store(key, true)
			} else {
				time.Sleep(10 * time.Millisecond)
			}
		}
	}
	for at := 0; at < writersPerMember*len(members); at++ {
		writers.Add(1)
		go write(members[at%len(members)])
	}

	waitForWrites(members)
	pauseFollowers(members)
	leader, survivors := roles(members)
	signal([]*member{leader}, syscall.SIGKILL)
	waitForWrites(survivors)
	stop()
	writers.Wait()

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	stored, err := survivors[0].client.Get(ctx, "once/", clientv3.WithPrefix())
	must("get", err)
	for _, pair := range stored.Kvs {
		if pair.Version != 1 {
			log.Fatalf("one call wrote %s %d times", pair.Key, pair.Version)
		}
		acknowledged.Delete(string(pair.Key))
	}
	acknowledged.Range(func(key, _ interface{}) bool {
		log.Fatalf("%s was acknowledged and is lost", key)
		return false
	})
	fmt.Printf("    %d of %d calls were applied, each once\n", len(stored.Kvs), calls.Load())
}
