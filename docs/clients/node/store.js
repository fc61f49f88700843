// The connection that the programs share.

import { readFileSync } from "node:fs";
import { Etcd3 } from "etcd3";

const { ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY } = process.env;
const read = (file) => file && readFileSync(file);

/** A client that goes on with another member. The variables are those of etcdctl. */
export const connect = () =>
  new Etcd3({
    hosts: (ETCDCTL_ENDPOINTS ?? "http://127.0.0.1:2379").split(","),
    credentials: ETCDCTL_CACERT && {
      rootCertificate: read(ETCDCTL_CACERT),
      certChain: read(ETCDCTL_CERT),
      privateKey: read(ETCDCTL_KEY),
    },
    // Without a deadline, a call waits for ever on a member that does not answer.
    defaultCallOptions: ({ isStream }) => (isStream ? {} : { deadline: Date.now() + 3_000 }),
    // Without pings, a watch never learns that the member's machine is gone.
    grpcOptions: { "grpc.keepalive_time_ms": 10_000, "grpc.keepalive_timeout_ms": 5_000 },
  });
