// Checks a history of loadgen with porcupine. Each key is a register that begins at 0.
//
//	loadgen verify HISTORY --export porcupine | go run -C loadgen/porcupine . -falsify 10
//
// The exit status is 1 unless the history is linearizable and every falsified copy is rejected.
package main

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"math"
	"math/rand"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

type input struct {
	Key, Value uint64
	IsWrite    bool
}

type operation struct {
	ClientId     int
	Input        input
	Output       uint64
	Call, Return int64
}

var register = porcupine.Model{
	Init: func() any { return uint64(0) },
	Step: func(state, in, out any) (bool, any) {
		if in := in.(input); in.IsWrite {
			return true, in.Value
		}
		return out == state, state
	},
}

func check(history []operation) porcupine.CheckResult {
	wasRead := map[uint64]bool{}
	for _, op := range history {
		wasRead[op.Output] = true
	}
	var ops []porcupine.Operation
	for _, op := range history {
		// A write that never returned and was never read can go last. Keeping it would only double the search.
		if op.Return < math.MaxInt64 || wasRead[op.Input.Value] {
			ops = append(ops, porcupine.Operation{ClientId: op.ClientId, Input: op.Input, Output: op.Output, Call: op.Call, Return: op.Return})
		}
	}
	return porcupine.CheckOperationsTimeout(register, ops, time.Minute)
}

// falsify returns a copy in which one read returns a value that had just been overwritten, or nil if no read allows that.
func falsify(history []operation, random *rand.Rand) []operation {
	for _, index := range random.Perm(len(history)) {
		later, steps := history[index], 0
		for _, op := range slices.Backward(history[:index]) {
			if !history[index].Input.IsWrite && op.Input.IsWrite && op.Return < later.Call {
				if later, steps = op, steps+1; steps == 2 {
					history = slices.Clone(history)
					history[index].Output = op.Input.Value
					return history
				}
			}
		}
	}
	return nil
}

func main() {
	copies := flag.Int("falsify", 0, "also check this many keys with one stale read each")
	flag.Parse()
	histories, count, rejected, random := map[uint64][]operation{}, 0, 0, rand.New(rand.NewSource(1))
	for decoder := json.NewDecoder(os.Stdin); decoder.More(); count++ {
		var op operation
		if err := decoder.Decode(&op); err != nil {
			log.Fatalf("line %d: %v", count+1, err)
		}
		histories[op.Input.Key] = append(histories[op.Input.Key], op)
	}
	for _, key := range slices.Sorted(maps.Keys(histories)) {
		history := histories[key]
		slices.SortFunc(history, func(a, b operation) int { return cmp.Compare(a.Call, b.Call) })
		if result := check(history); result != porcupine.Ok {
			log.Fatalf("key %d: %s", key, result)
		}
		if falsified := falsify(history, random); rejected < *copies && falsified != nil {
			if result := check(falsified); result != porcupine.Illegal {
				log.Fatalf("key %d with a stale read: %s", key, result)
			}
			rejected++
		}
	}
	if count == 0 || rejected < *copies {
		log.Fatalf("the history has only %d operations", count)
	}
	fmt.Printf("%d operations on %d keys are linearizable; %d falsified copies were rejected\n", count, len(histories), rejected)
}
