// Command porcupine checks with Porcupine that the keys of a history are linearizable.
//
// It reads the histories of the drill and of `purlin chaos`, and shares no code with Purlin's checker.
// The exit code is 0 if all keys are linearizable, 1 if one is not, and 2 without a verdict.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// The time for the search in one key.
const within = time.Minute

// A line of the history. A nil value means that the key is absent.
type record struct {
	Op, Key, Outcome string
	Value, Expected  *string
	Succeeded        bool
	Start            int64 `json:"start_ns"`
	End              int64 `json:"end_ns"`
}

type register struct {
	exists bool
	value  string
}

func holding(value *string) register {
	if value == nil {
		return register{}
	}
	return register{true, *value}
}

// step returns whether the operation can happen in the state, and the state after it.
func step(state, input, _ any) (bool, any) {
	operation := input.(record)
	switch operation.Op {
	case "read":
		return state == holding(operation.Value), state
	case "cas":
		matches := state == holding(operation.Expected)
		if matches {
			state = holding(operation.Value)
		}
		return operation.Outcome == "unknown" || matches == operation.Succeeded, state
	case "delete":
		return true, register{}
	default:
		return true, holding(operation.Value)
	}
}

// Whether each kind of operation changes a key. Locks and their fenced writes are not judged.
var writes = map[string]bool{
	"write": true, "cas": true, "delete": true, "read": false, "lock": false, "fenced_write": false,
}

// All fields that a record may have.
const fields = " client op key value outcome start_ns end_ns node expected succeeded revision lock token held_until_ns error "

// fieldsOf returns the fields of a record, which must be known and occur once.
func fieldsOf(text []byte) (map[string]any, error) {
	present := map[string]any{}
	if err := json.Unmarshal(text, &present); err != nil {
		return nil, err
	}
	decoder, seen := json.NewDecoder(bytes.NewReader(text)), map[string]bool{}
	for _, err := decoder.Token(); err == nil && decoder.More(); err = decoder.Decode(new(any)) {
		token, _ := decoder.Token()
		name, _ := token.(string)
		if seen[name] || strings.Contains(name, " ") || !strings.Contains(fields, " "+name+" ") {
			return nil, fmt.Errorf("unknown or repeated field %q", name)
		}
		seen[name] = true
		// The decoder replaces all invalid text by this character, so different values would look equal.
		if value, _ := present[name].(string); name != "error" && strings.ContainsRune(value, '\ufffd') {
			return nil, fmt.Errorf("the field %q has invalid Unicode, or U+FFFD", name)
		}
	}
	return present, nil
}

// parse refuses what it does not know, because a skipped line or field could hide a violation.
func parse(text []byte) (record, error) {
	present, err := fieldsOf(text)
	if err != nil {
		return record{}, err
	}
	line := record{Start: -1, End: -1}
	if err := json.Unmarshal(text, &line); err != nil {
		return line, err
	}
	_, isKnown := writes[line.Op]
	_, hasValue := present["value"]
	switch {
	case !isKnown:
		return line, fmt.Errorf("unknown op %q", line.Op)
	case line.Outcome != "done" && line.Outcome != "not_done" && line.Outcome != "unknown":
		return line, fmt.Errorf("unknown outcome %q", line.Outcome)
	case line.Key == "" || line.Start < 0 || line.End < 0:
		return line, errors.New("it needs a key that is not empty, and start_ns and end_ns that are not negative")
	case line.End < line.Start:
		return line, errors.New("it ends before it starts")
	case (line.Op == "write" || line.Op == "cas") && line.Value == nil:
		return line, errors.New("it needs the value that it writes")
	case line.Op == "read" && line.Outcome == "done" && !hasValue:
		return line, errors.New("it needs the value that was read, or null for an absent key")
	case line.Op == "cas" && line.Outcome == "done" && present["succeeded"] == nil:
		return line, errors.New("it needs succeeded")
	}
	return line, nil
}

// read returns the operations of each key that may have had an effect or have shown its value.
func read(path string) (map[string][]porcupine.Operation, error) {
	file, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	keys, isAnyDone := map[string][]porcupine.Operation{}, false
	for index, text := range bytes.Split(bytes.TrimPrefix(file, []byte("\ufeff")), []byte("\n")) {
		if len(bytes.TrimSpace(text)) == 0 {
			continue
		}
		line, err := parse(text)
		if err != nil {
			return nil, fmt.Errorf("%s, line %d: invalid history record: %w", path, index+1, err)
		}
		if line.Outcome == "unknown" && writes[line.Op] {
			// It may take effect at any later time, or after all other operations.
			line.End = math.MaxInt64
		} else if line.Outcome != "done" || !writes[line.Op] && line.Op != "read" {
			continue
		}
		isAnyDone = isAnyDone || line.Outcome == "done"
		keys[line.Key] = append(keys[line.Key], porcupine.Operation{Input: line, Call: line.Start, Return: line.End})
	}
	if !isAnyDone {
		return nil, errors.New("no operation on a key is done, so the history proves nothing")
	}
	return keys, nil
}

func fail(why any) {
	fmt.Fprintln(os.Stderr, why)
	os.Exit(2)
}

func main() {
	if len(os.Args) != 2 || strings.HasPrefix(os.Args[1], "-") {
		fail("usage: go run . HISTORY\nHISTORY is a file of `purlin chaos --history`. The output says whether it is linearizable.")
	}
	keys, err := read(os.Args[1])
	if err != nil {
		fail(err)
	}
	names := make([]string, 0, len(keys))
	for name := range keys {
		names = append(names, name)
	}
	sort.Strings(names)
	model := porcupine.Model{Init: func() any { return register{} }, Step: step}
	var undecided []string
	for _, name := range names {
		switch porcupine.CheckOperationsTimeout(model, keys[name], within) {
		case porcupine.Illegal:
			fmt.Printf("the key %q is not linearizable\n", name)
			os.Exit(1)
		case porcupine.Unknown:
			undecided = append(undecided, name)
		}
	}
	if undecided != nil {
		fail(fmt.Sprintf("no verdict on the keys %q within %v each", undecided, within))
	}
	fmt.Println("linearizable")
}
