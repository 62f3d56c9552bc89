package main

import (
	"fmt"
	"os"
	"sync"
)

// wrongAnswersKept bounds the descriptions in a verdict. Further wrong answers are only counted.
const wrongAnswersKept = 10

// A verdict says how many answers were checked, and which were wrong.
type verdict struct {
	Reads     int `json:"reads"`
	Writes    int `json:"writes"`
	Revisions int `json:"revisions"`
	// Compacted counts the revisions that were compacted before the watch had received them.
	Compacted int64    `json:"compacted"`
	Wrong     int      `json:"wrong"`
	Examples  []string `json:"examples"`
}

// A floor is what a linearizable read must see at least: the revision of the store, and that of its key.
type floor struct{ store, key int64 }

// An event is a change that the watch has received. write numbers the put that made it, or is foreign.
type event struct {
	revision int64
	write    int
}

const foreign = -1

// A checker compares each answer with the earlier ones, in constant time.
type checker struct {
	sync.Mutex
	verdict
	// The highest revisions that any reply has shown.
	revision     int64
	modRevisions map[string]int64
	// The last revision that the watch has received, and the last that it was denied.
	watched, skipped int64
	// A put's reply and its event may come in either order, so each is kept for the other.
	revisionOfWrite map[int]int64
	awaitedWrites   map[int64]int
}

func newChecker(revision int64) *checker {
	return &checker{
		revision: revision, watched: revision,
		modRevisions: map[string]int64{}, revisionOfWrite: map[int]int64{}, awaitedWrites: map[int64]int{},
	}
}

func (c *checker) fail(format string, arguments ...interface{}) {
	if c.Wrong++; c.Wrong <= wrongAnswersKept {
		c.Examples = append(c.Examples, fmt.Sprintf(format, arguments...))
		fmt.Fprintln(os.Stderr, c.Examples[c.Wrong-1]) // the run may be killed before its verdict
	}
}

// floorOf must be called before a request is sent.
func (c *checker) floorOf(key string) floor {
	c.Lock()
	defer c.Unlock()
	return floor{c.revision, c.modRevisions[key]}
}

func (c *checker) raiseFloor(key string, seen floor) {
	if seen.store > c.revision {
		c.revision = seen.store
	}
	if seen.key > c.modRevisions[key] {
		c.modRevisions[key] = seen.key
	}
}

// onRead takes the answer to a get. write numbers the put whose value it has, or is foreign.
func (c *checker) onRead(key string, before, seen floor, write int) {
	c.Lock()
	defer c.Unlock()
	c.Reads++
	if seen.store < before.store || seen.key < before.key {
		c.fail("stale read: %s had the revisions %+v after %+v were acknowledged", key, seen, before)
	}
	if revision, isKnown := c.revisionOfWrite[write]; isKnown && revision != seen.key {
		c.fail("wrong value: %s had that of revision %d at revision %d", key, revision, seen.key)
	}
	c.raiseFloor(key, seen)
}

func (c *checker) onWritten(key string, before floor, write int, revision int64) {
	c.Lock()
	defer c.Unlock()
	c.Writes++
	_, isTaken := c.awaitedWrites[revision]
	switch {
	case revision <= before.store || isTaken:
		c.fail("reused revision: put %d got revision %d", write, revision)
	case revision > c.watched:
		c.awaitedWrites[revision] = write
	case revision > c.skipped && c.revisionOfWrite[write] != revision:
		c.failAsLost(write, revision)
	}
	c.raiseFloor(key, floor{revision, revision})
}

func (c *checker) failAsLost(write int, revision int64) {
	c.fail("lost write: put %d was acknowledged at revision %d, where the watch did not see it", write, revision)
}

// onEvents takes one response of a watch on all keys. A response has whole revisions.
func (c *checker) onEvents(events []event) {
	c.Lock()
	defer c.Unlock()
	for i, e := range events {
		if i == 0 || e.revision != events[i-1].revision {
			if c.Revisions++; e.revision != c.watched+1 {
				c.fail("watch out of order: revision %d came after %d", e.revision, c.watched)
			}
			c.watched = e.revision
		}
		if write, isAwaited := c.awaitedWrites[e.revision]; isAwaited && write != e.write {
			c.failAsLost(write, e.revision)
		}
		delete(c.awaitedWrites, e.revision)
		if first, isKnown := c.revisionOfWrite[e.write]; isKnown {
			c.fail("written twice: put %d has the revisions %d and %d", e.write, first, e.revision)
		} else if e.write != foreign {
			c.revisionOfWrite[e.write] = e.revision
		}
	}
}

// resumeAt returns the revision at which a new watch must begin, given a revision that is compacted, or 0.
func (c *checker) resumeAt(compacted int64) int64 {
	c.Lock()
	defer c.Unlock()
	if compacted > c.watched {
		c.Compacted += compacted - c.watched
		c.watched, c.skipped = compacted, compacted
	}
	return c.watched + 1
}

// conclude returns the verdict, in which it is wrong for the watch to lack an acknowledged revision.
func (c *checker) conclude() verdict {
	c.Lock()
	defer c.Unlock()
	if c.watched < c.revision {
		c.fail("stalled watch: it has reached revision %d of %d", c.watched, c.revision)
	}
	return c.verdict
}
