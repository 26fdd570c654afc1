module etcd

go 1.27.0

require (
	go.etcd.io/etcd/api/v3 v3.5.15
	go.etcd.io/etcd/client/v3 v3.5.15
)

require github.com/coreos/go-semver v0.3.1 // indirect

require github.com/coreos/go-systemd/v22 v22.5.0 // indirect

require github.com/golang/protobuf v1.5.4 // indirect

require go.uber.org/multierr v1.11.0 // indirect

require go.uber.org/zap v1.26.0

require golang.org/x/net v0.48.0 // indirect

require golang.org/x/sys v0.39.0 // indirect

require golang.org/x/text v0.32.0 // indirect

require google.golang.org/genproto/googleapis/api v0.0.0-20251202230838-ff82c1b0f217 // indirect

require google.golang.org/genproto/googleapis/rpc v0.0.0-20251202230838-ff82c1b0f217 // indirect

require google.golang.org/grpc v1.79.3

require (
	github.com/gogo/protobuf v1.3.2 // indirect
	go.etcd.io/etcd/client/pkg/v3 v3.5.15 // indirect
	google.golang.org/protobuf v1.36.10 // indirect
)
