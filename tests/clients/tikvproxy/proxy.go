package main

import (
	"context"
	"io"
	"net"
	"path"
	"sync/atomic"

	"github.com/pingcap/kvproto/pkg/pdpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// proxy makes a one-node tinykv cluster look like TiKV and PD. It offers only their services, and
// sends the headers of a stream with its first response.
type proxy struct {
	address  string
	api      string
	backends map[string]*grpc.ClientConn
	// tsoAheadMs is added to all timestamps. lastTsoMs is the physical part of the latest one.
	tsoAheadMs, lastTsoMs atomic.Int64
}

// frames is a codec that leaves messages encoded.
type frames struct{}

func (frames) Name() string                  { return "proto" }
func (frames) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (frames) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = data
	return nil
}

// startProxy serves until the program exits.
func startProxy(api, scheduler string) *proxy {
	pd := dial(scheduler)
	request := &pdpb.GetAllStoresRequest{Header: header(pd)}
	stores := must(pdpb.NewPDClient(pd).GetAllStores(context.Background(), request)).Stores

	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	p := &proxy{address: listener.Addr().String(), api: api}
	p.backends = map[string]*grpc.ClientConn{
		"/pdpb.PD":             pd,
		"/keyspacepb.Keyspace": pd,
		"/tikvpb.Tikv":         dial(stores[0].Address),
	}
	server := grpc.NewServer(grpc.ForceServerCodec(frames{}), grpc.UnknownServiceHandler(p.forward))
	go server.Serve(listener)
	return p
}

func dial(address string) *grpc.ClientConn {
	return must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
}

func header(pd *grpc.ClientConn) *pdpb.RequestHeader {
	members := must(pdpb.NewPDClient(pd).GetMembers(context.Background(), &pdpb.GetMembersRequest{}))
	return &pdpb.RequestHeader{ClusterId: members.Header.ClusterId}
}

// forward relays an RPC that has one response per request.
func (p *proxy) forward(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	if p.backends[path.Dir(method)] == nil {
		return status.Errorf(codes.Unimplemented, "unknown service %s", path.Dir(method))
	}
	for {
		var request []byte
		if err := stream.RecvMsg(&request); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		response, err := p.call(stream.Context(), method, request)
		if err != nil {
			return err
		}
		if err := stream.SendMsg(response); err != nil {
			return err
		}
	}
}

func (p *proxy) call(ctx context.Context, method string, request []byte) ([]byte, error) {
	if rejection := reject(p.api, path.Base(method), request); rejection != nil {
		return rejection.Marshal()
	}
	var response []byte
	backend := p.backends[path.Dir(method)]
	if err := backend.Invoke(ctx, method, request, &response, grpc.ForceCodec(frames{})); err != nil {
		return nil, err
	}
	return p.rewrite(path.Base(method), response)
}

// rewrite shifts timestamps, and replaces addresses so that clients cannot bypass the proxy.
func (p *proxy) rewrite(method string, data []byte) ([]byte, error) {
	switch method {
	case "GetMembers":
		response := decode(data, &pdpb.GetMembersResponse{})
		for _, member := range append(response.Members, response.Leader) {
			member.ClientUrls = []string{"http://" + p.address}
		}
		return response.Marshal()
	case "GetStore":
		response := decode(data, &pdpb.GetStoreResponse{})
		response.Store.Address = p.address
		return response.Marshal()
	case "GetAllStores":
		response := decode(data, &pdpb.GetAllStoresResponse{})
		response.Stores[0].Address = p.address
		return response.Marshal()
	case "Tso":
		response := decode(data, &pdpb.TsoResponse{})
		response.Timestamp.Physical += p.tsoAheadMs.Load()
		p.lastTsoMs.Store(response.Timestamp.Physical)
		return response.Marshal()
	}
	return data, nil
}
