// Command porcupine checks with Porcupine that the keys of a history are linearizable.
//
// It reads the histories of the drill and of `purlin chaos`, and shares no code with Purlin's checker.
// The exit code is 0 if all keys are linearizable, 1 if one is not, and 2 without a verdict.
package main

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"sort"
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
func step(state, input, _ interface{}) (bool, interface{}) {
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

// read returns the operations of each key that may have had an effect or have shown its value.
func read(path string) (map[string][]porcupine.Operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	keys := map[string][]porcupine.Operation{}
	for lines := json.NewDecoder(file); lines.More(); {
		var line record
		if err := lines.Decode(&line); err != nil {
			return nil, fmt.Errorf("%s: invalid record: %w", path, err)
		}
		isWrite := line.Op == "write" || line.Op == "cas" || line.Op == "delete"
		if line.Outcome == "unknown" && isWrite {
			// It may take effect at any later time, or after all other operations.
			line.End = math.MaxInt64
		} else if line.Outcome != "done" || !isWrite && line.Op != "read" {
			continue
		}
		keys[line.Key] = append(keys[line.Key], porcupine.Operation{Input: line, Call: line.Start, Return: line.End})
	}
	return keys, nil
}

func fail(why interface{}) {
	fmt.Fprintln(os.Stderr, why)
	os.Exit(2)
}

func main() {
	if len(os.Args) != 2 {
		fail("usage: go run . HISTORY")
	}
	keys, err := read(os.Args[1])
	if err != nil {
		fail(err)
	}
	if len(keys) == 0 {
		fail("the history has no operation on a key that may have happened")
	}
	names := make([]string, 0, len(keys))
	for name := range keys {
		names = append(names, name)
	}
	sort.Strings(names)
	model := porcupine.Model{Init: func() interface{} { return register{} }, Step: step}
	for _, name := range names {
		switch porcupine.CheckOperationsTimeout(model, keys[name], within) {
		case porcupine.Illegal:
			fmt.Printf("the key %q is not linearizable\n", name)
			os.Exit(1)
		case porcupine.Unknown:
			fail(fmt.Sprintf("no verdict on the key %q within %v", name, within))
		}
	}
	fmt.Println("linearizable")
}
