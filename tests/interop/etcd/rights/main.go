// Rights makes every etcd call as every kind of user on two servers, and compares which calls are refused.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const usage = `usage: rights LEFT RIGHT

LEFT and RIGHT are HOST:PORT of two fresh servers that speak etcd's protocol, one of them usually a real etcd. The list of
calls is that of etcd's own descriptors. Exits with 1 if one server lets somebody do what the other refuses.
`

// Each password equals the user's name. The user "" sends no credentials.
var users = []string{"root", "reader", "writer", "both", "idle", ""}

// The key in all requests. Users with a role have permissions on the range from "a" to "b".
const key = "a1"

// These calls would end the test, or need no permission.
var leftOut = map[string]bool{"AuthEnable": true, "AuthDisable": true, "Authenticate": true}

// etcd allows an empty transaction without credentials.
var known = map[string]bool{"etcdserverpb.KV.Txn by ": true}

type side struct {
	address string
	conn    *grpc.ClientConn
	tokens  map[string]string
}

func main() {
	if len(os.Args) != 3 {
		fmt.Fprint(os.Stderr, usage)
		os.Exit(2)
	}
	var sides []*side
	for _, address := range os.Args[1:] {
		s, err := prepare(address)
		if err != nil {
			fmt.Fprintf(os.Stderr, "rights: %s: %v\n", address, err)
			os.Exit(2)
		}
		sides = append(sides, s)
	}
	tried, differences := 0, 0
	services := pb.File_rpc_proto.Services()
	for i := range services.Len() {
		methods := services.Get(i).Methods()
		for j := range methods.Len() {
			method := methods.Get(j)
			if leftOut[string(method.Name())] {
				continue
			}
			// The most privileged user goes last, because its call may change the state.
			for at := len(users) - 1; at >= 0; at-- {
				left, right := sides[0].try(method, users[at]), sides[1].try(method, users[at])
				tried++
				if left != right && !known[fmt.Sprintf("%s by %s", method.FullName(), users[at])] {
					differences++
					fmt.Printf("rights: %s by user %q: %s says %s, %s says %s\n", method.FullName(), users[at], sides[0].address, left, sides[1].address, right)
				}
			}
		}
	}
	fmt.Printf("rights: %d calls of %d users compared, differences: %d\n", tried, len(users), differences)
	if differences > 0 {
		os.Exit(1)
	}
}

// prepare creates users and roles, enables authentication and fetches each user's token.
func prepare(address string) (*side, error) {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	auth := pb.NewAuthClient(conn)
	if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)}); err != nil {
		return nil, err
	}
	roles := map[string]authpb.Permission_Type{"reader": authpb.READ, "writer": authpb.WRITE, "both": authpb.READWRITE}
	for _, user := range users[:len(users)-1] {
		if _, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Password: user}); err != nil {
			return nil, err
		}
		kind, has := roles[user]
		if !has && user != "root" {
			continue
		}
		if _, err := auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: user}); err != nil {
			return nil, err
		}
		if has {
			perm := &authpb.Permission{PermType: kind, Key: []byte("a"), RangeEnd: []byte("b")}
			if _, err := auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: user, Perm: perm}); err != nil {
				return nil, err
			}
		}
		if _, err := auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: user}); err != nil {
			return nil, err
		}
	}
	if _, err := auth.AuthEnable(ctx, &pb.AuthEnableRequest{}); err != nil {
		return nil, err
	}
	s := &side{address, conn, map[string]string{}}
	for _, user := range users[:len(users)-1] {
		answer, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: user})
		if err != nil {
			return nil, err
		}
		s.tokens[user] = answer.Token
	}
	return s, nil
}

// request builds a call's message, with a key that some of the users may access.
func request(method protoreflect.MethodDescriptor) *dynamicpb.Message {
	message := dynamicpb.NewMessage(method.Input())
	fields := method.Input().Fields()
	if field := fields.ByName("key"); field != nil && field.Kind() == protoreflect.BytesKind {
		message.Set(field, protoreflect.ValueOfBytes([]byte(key)))
	}
	for name, value := range map[protoreflect.Name]string{"name": "nobody", "user": "nobody", "role": "nothing", "version": "3.6.0"} {
		if field := fields.ByName(name); field != nil && field.Kind() == protoreflect.StringKind {
			message.Set(field, protoreflect.ValueOfString(value))
		}
	}
	if field := fields.ByName("create_request"); field != nil {
		create := message.Mutable(field).Message()
		create.Set(create.Descriptor().Fields().ByName("key"), protoreflect.ValueOfBytes([]byte(key)))
	}
	return message
}

// try reports whether the user may make the call. Other errors are ignored.
func (s *side) try(method protoreflect.MethodDescriptor, user string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if token := s.tokens[user]; token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	path := fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: method.IsStreamingClient()}
	stream, err := s.conn.NewStream(ctx, kind, path)
	answer := dynamicpb.NewMessage(method.Output())
	if err == nil {
		if err = stream.SendMsg(request(method)); err == nil {
			if !method.IsStreamingClient() {
				_ = stream.CloseSend()
			}
			err = stream.RecvMsg(answer)
		}
	}
	if reason := answer.Descriptor().Fields().ByName("cancel_reason"); err == nil && reason != nil {
		if text := answer.Get(reason).String(); text != "" {
			return verdict(text)
		}
	}
	switch status.Code(err) {
	case codes.OK:
		return "yes"
	default:
		return verdict(status.Convert(err).Message())
	}
}

func verdict(text string) string {
	for _, refusal := range []string{"permission denied", "user name is empty", "invalid auth token"} {
		if strings.Contains(text, refusal) {
			return refusal
		}
	}
	return "yes"
}
