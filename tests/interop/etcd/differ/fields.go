package main

import (
	"fmt"
	"math/rand"
	"slices"
	"strings"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// named reports whether any of the lines describes the same field as line.
func named(lines []string, line string) bool {
	name, _, _ := strings.Cut(line, " ")
	return slices.ContainsFunc(lines, func(other string) bool { return strings.HasPrefix(other, name+" ") })
}

// lines writes out every field of a message that is set, one per entry, in the order of the fields.
func lines(path string, m protoreflect.Message, out []string) []string {
	fields := m.Descriptor().Fields()
	for i := 0; i < fields.Len(); i++ {
		field := fields.Get(i)
		if !m.Has(field) {
			continue
		}
		name, value := path+string(field.Name()), m.Get(field)
		switch {
		case field.IsList():
			for j := 0; j < value.List().Len(); j++ {
				out = line(fmt.Sprintf("%s[%d]", name, j), field, value.List().Get(j), out)
			}
		default:
			out = line(name, field, value, out)
		}
	}
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		out = append(out, fmt.Sprintf("%sunknown fields = %x", path, []byte(unknown)))
	}
	return out
}

func line(name string, field protoreflect.FieldDescriptor, value protoreflect.Value, out []string) []string {
	switch field.Kind() {
	case protoreflect.MessageKind:
		return lines(name+".", value.Message(), append(out, name+" is there"))
	case protoreflect.BytesKind:
		return append(out, fmt.Sprintf("%s = %q", name, value.Bytes()))
	default:
		return append(out, fmt.Sprintf("%s = %v", name, value.Interface()))
	}
}

// text shows a message on one line.
func text(m proto.Message) string {
	out := prototext.MarshalOptions{}.Format(m)
	// The library varies its spaces on purpose.
	return "{" + short(strings.ReplaceAll(out, "  ", " ")) + "}"
}

func short(s string) string {
	if len(s) <= 3000 {
		return s
	}
	return fmt.Sprintf("%s... (%d bytes)", s[:3000], len(s))
}

// bent is the answer with one field altered, or with another error text.
func bent(a answer, seed int64) answer {
	if a.err != nil {
		s := status.Convert(a.err)
		return answer{nil, status.Error(s.Code(), s.Message()+".")}
	}
	message := proto.Clone(a.message)
	changes := alterations(message.ProtoReflect(), nil)
	changes[rand.New(rand.NewSource(seed)).Intn(len(changes))]()
	return answer{message, nil}
}

// alterations lists a way to alter each field that is compared, those that are not set included.
func alterations(m protoreflect.Message, out []func()) []func() {
	fields := m.Descriptor().Fields()
	for i := 0; i < fields.Len(); i++ {
		field := fields.Get(i)
		switch name := field.Name(); {
		case name == "cluster_id" || name == "member_id" || name == "raft_term":
		case field.IsList():
			list := m.Get(field).List()
			if list.Len() == 0 {
				continue
			}
			out = append(out, func() { list.Truncate(list.Len() - 1) })
			for j := 0; j < list.Len() && field.Kind() == protoreflect.MessageKind; j++ {
				out = alterations(list.Get(j).Message(), out)
			}
		case field.Kind() == protoreflect.MessageKind:
			if m.Has(field) {
				out = append(alterations(m.Get(field).Message(), out), func() { m.Clear(field) })
			}
		default:
			out = append(out, func() { m.Set(field, another(field.Kind(), m.Get(field))) })
		}
	}
	return out
}

func another(kind protoreflect.Kind, value protoreflect.Value) protoreflect.Value {
	switch kind {
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(!value.Bool())
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(value.String() + ".")
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes(append(append([]byte{}, value.Bytes()...), '.'))
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(value.Enum() + 1)
	case protoreflect.Uint32Kind:
		return protoreflect.ValueOfUint32(uint32(value.Uint()) + 7)
	case protoreflect.Uint64Kind:
		return protoreflect.ValueOfUint64(value.Uint() + 7)
	default:
		return protoreflect.ValueOfInt64(value.Int() + 7)
	}
}
