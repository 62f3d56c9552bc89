package main

import (
	"strings"
	"testing"
)

func TestVerdicts(t *testing.T) {
	put := func(c *checker, write int, revision int64) { c.onWritten("k", c.floorOf("k"), write, revision) }
	get := func(c *checker, seen floor) { c.onRead("k", c.floorOf("k"), seen, foreign) }
	see := func(c *checker, events ...event) { c.onEvents(events) }
	for number, history := range []struct {
		finding string
		play    func(c *checker)
	}{
		{"", func(c *checker) { put(c, 0, 2); get(c, floor{2, 2}); see(c, event{2, 0}) }},
		{"", func(c *checker) { see(c, event{2, foreign}, event{2, foreign}, event{3, 0}); put(c, 0, 3) }},
		{"", func(c *checker) { put(c, 0, 2); c.onRead("k", floor{1, 0}, floor{1, 0}, foreign); see(c, event{2, 0}) }},
		{"", func(c *checker) { c.resumeAt(5); put(c, 0, 3); see(c, event{6, 1}) }},
		{"stale read", func(c *checker) { put(c, 0, 2); get(c, floor{2, 0}) }},
		{"stale read", func(c *checker) { get(c, floor{3, 0}); get(c, floor{2, 0}) }},
		{"reused revision", func(c *checker) { put(c, 0, 2); see(c, event{2, 0}); put(c, 1, 2) }},
		{"reused revision", func(c *checker) { put(c, 0, 2); c.onWritten("k", floor{1, 0}, 1, 2) }},
		{"wrong value", func(c *checker) { see(c, event{2, 0}, event{3, 1}); c.onRead("k", floor{}, floor{3, 3}, 0) }},
		{"written twice", func(c *checker) { see(c, event{2, 0}, event{3, 0}) }},
		{"lost write", func(c *checker) { put(c, 0, 2); see(c, event{2, 1}) }},
		{"lost write", func(c *checker) { see(c, event{2, foreign}); put(c, 0, 2) }},
		{"watch out of order", func(c *checker) { see(c, event{3, 0}) }},
		{"watch out of order", func(c *checker) { see(c, event{2, foreign}); see(c, event{2, foreign}) }},
		{"stalled watch", func(c *checker) { put(c, 0, 2) }},
	} {
		c := newChecker(1)
		history.play(c)
		found := strings.Join(c.conclude().Examples, "; ")
		if kind, _, _ := strings.Cut(found, ":"); kind != history.finding {
			t.Errorf("history %d: expected %q, but found %q", number, history.finding, found)
		}
	}
}
