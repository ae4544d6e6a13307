package main

import "testing"

func TestARecordThatCouldHideAViolationIsRefused(t *testing.T) {
	if _, err := parse([]byte(`{"op":"read","key":"k","outcome":"done","start_ns":1,"end_ns":2}`)); err != nil {
		t.Error(err)
	}
	for _, text := range []string{
		`{"op":"Read","key":"k","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","outcome":"Done","start_ns":1,"end_ns":2}`,
		`{"op":"read","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","outcome":"done","end_ns":2}`,
		`{"op":"read","key":"k","outcome":"done","start_ns":2,"end_ns":1}`,
	} {
		if _, err := parse([]byte(text)); err == nil {
			t.Errorf("accepted: %s", text)
		}
	}
}
