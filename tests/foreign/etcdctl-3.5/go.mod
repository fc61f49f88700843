module conclave.test/etcdctl

go 1.27.0

require go.etcd.io/etcd/etcdctl/v3 v3.5.36
