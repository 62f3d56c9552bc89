package main

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const (
	// catchUpTime is how long the watch may still take after the last call.
	catchUpTime = 30 * time.Second
	retryPause  = 50 * time.Millisecond
)

// checkedCalls makes the calls of `-op checked`, and shows their answers to a checker.
type checkedCalls struct {
	checker *checker
	// A value consists of this run's mark, the number of its put, a space, and padding.
	mark []byte
}

// startChecking watches all keys for the changes after this revision.
func startChecking(client *clientv3.Client, revision int64) *checkedCalls {
	calls := &checkedCalls{newChecker(revision), []byte(fmt.Sprintf("%x/", time.Now().UnixNano()))}
	go calls.watch(client)
	return calls
}

func (c *checkedCalls) put(ctx context.Context, client *clientv3.Client, key, padding string, write int) error {
	value := fmt.Sprintf("%s%d ", c.mark, write)
	if len(value) < len(padding) {
		value += padding[len(value):]
	}
	before := c.checker.floorOf(key)
	reply, err := client.Put(ctx, key, value)
	if err == nil {
		c.checker.onWritten(key, before, write, reply.Header.Revision)
	}
	return err
}

func (c *checkedCalls) get(ctx context.Context, client *clientv3.Client, key string) error {
	before := c.checker.floorOf(key)
	reply, err := client.Get(ctx, key)
	if err == nil {
		seen, write := floor{store: reply.Header.Revision}, foreign
		if len(reply.Kvs) > 0 {
			seen.key, write = reply.Kvs[0].ModRevision, c.writeOf(reply.Kvs[0].Value)
		}
		c.checker.onRead(key, before, seen, write)
	}
	return err
}

func (c *checkedCalls) watch(client *clientv3.Client) {
	for compacted := int64(0); ; time.Sleep(retryPause) {
		start := clientv3.WithRev(c.checker.resumeAt(compacted))
		for response := range client.Watch(context.Background(), "", clientv3.WithPrefix(), start) {
			events := make([]event, len(response.Events))
			for i, change := range response.Events {
				events[i] = event{change.Kv.ModRevision, c.writeOf(change.Kv.Value)}
			}
			c.checker.onEvents(events)
			compacted = response.CompactRevision
		}
	}
}

func (c *checkedCalls) writeOf(value []byte) int {
	if bytes.HasPrefix(value, c.mark) {
		digits, _, _ := bytes.Cut(value[len(c.mark):], []byte(" "))
		if write, err := strconv.Atoi(string(digits)); err == nil {
			return write
		}
	}
	return foreign
}

// finish lets the watch catch up, and returns the verdict.
func (c *checkedCalls) finish() verdict {
	deadline, last := time.Now().Add(catchUpTime), c.checker.floorOf("").store
	for c.checker.resumeAt(0) <= last && time.Now().Before(deadline) {
		time.Sleep(retryPause)
	}
	return c.checker.conclude()
}
