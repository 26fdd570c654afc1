package main

import "github.com/pingcap/kvproto/pkg/kvrpcpb"

type message interface {
	Marshal() ([]byte, error)
	Unmarshal([]byte) error
}

func decode[M message](data []byte, into M) M {
	return must(into, into.Unmarshal(data))
}

// reject returns TiKV's response to a request that tinykv accepts or rejects differently. It
// returns nil for other requests.
func reject(api, method string, data []byte) message {
	switch method {
	case "RawGet":
		request := decode(data, &kvrpcpb.RawGetRequest{})
		if api == "v2" && request.Context.ApiVersion != kvrpcpb.APIVersion_V2 {
			return &kvrpcpb.RawGetResponse{Error: "Api version in request does not match with TiKV storage"}
		}
	case "KvGet":
		if api == "v1ttl" {
			return &kvrpcpb.GetResponse{Error: &kvrpcpb.KeyError{Abort: "Error(ApiVersionNotMatched)"}}
		}
	case "RawGetKeyTTL":
		if api == "v1" {
			fail("RawGetKeyTTL crashes a TiKV store without TTLs")
		}
		if api == "v2" && decode(data, &kvrpcpb.RawGetKeyTTLRequest{}).Cf != "" {
			return &kvrpcpb.RawGetKeyTTLResponse{Error: "API v2 has no column families"}
		}
	case "RawDeleteRange":
		fail("RawDeleteRange can corrupt the transactional data of TiKV")
	case "RawScan":
		if api == "v2" && decode(data, &kvrpcpb.RawScanRequest{}).Cf != "" {
			pair := &kvrpcpb.KvPair{Error: &kvrpcpb.KeyError{Abort: "Error(CfDeprecated)"}}
			return &kvrpcpb.RawScanResponse{Kvs: []*kvrpcpb.KvPair{pair}}
		}
	case "KvScan":
		// TiKV checks the encoded bounds, so its exception for a range such as x..y never applies.
		request := decode(data, &kvrpcpb.ScanRequest{})
		start, end := request.StartKey, request.EndKey
		if api == "v2" && (len(start) == 0 || len(end) == 0 || start[0] != end[0]) {
			return &kvrpcpb.ScanResponse{Error: &kvrpcpb.KeyError{Abort: "Error(InvalidKeyRangeMode)"}}
		}
	}
	return nil
}
