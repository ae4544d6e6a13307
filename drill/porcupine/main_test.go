package main

import "testing"

func TestARecordThatCouldHideAViolationIsRefused(t *testing.T) {
	if _, err := parse([]byte(`{"op":"read","key":"k","value":null,"outcome":"done","start_ns":1,"end_ns":2}`)); err != nil {
		t.Error(err)
	}
	for _, text := range []string{
		`{"op":"Read","key":"k","value":null,"outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","value":null,"outcome":"Done","start_ns":1,"end_ns":2}`,
		`{"op":"read","value":null,"outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","value":null,"outcome":"done","end_ns":2}`,
		`{"op":"read","key":"k","value":null,"outcome":"done","start_ns":2,"end_ns":1}`,
		`{"op":"read","key":"k","vaule":"a","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"write","key":"k","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"cas","key":"k","value":"a","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","value":"a","value":"b","outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","value":"a","op key":1,"outcome":"done","start_ns":1,"end_ns":2}`,
		`{"op":"read","key":"k","value":"\ud800","outcome":"done","start_ns":1,"end_ns":2}`,
	} {
		if _, err := parse([]byte(text)); err == nil {
			t.Errorf("accepted: %s", text)
		}
	}
}
