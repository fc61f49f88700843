---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: conclaveclusters.conclave.dev
spec:
  group: conclave.dev
  names:
    categories:
    - conclave
    kind: ConclaveCluster
    plural: conclaveclusters
    shortNames:
    - ccl
    singular: conclavecluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.ready
      name: Ready
      type: string
    - jsonPath: .spec.version
      name: Version
      type: string
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.summary
      name: Status
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A Conclave cluster.
        properties:
          spec:
            description: Desired state of a Conclave cluster.
            properties:
              auth:
                description: |-
                  Whether clients are limited to the permissions of their `ConclaveUser`. While this is unset and authentication is off,
                  a new user gets no certificate.
                enum:
                - Enabled
                - Disabled
                - Unmanaged
                type: string
              bootstrap:
                description: >-
                  Initial data. If unset, the cluster starts empty. If an earlier cluster's disks
                  exist, they are used, and `RestoreSkipped` is reported.
                nullable: true
                properties:
                  restore:
                    description: >-
                      Starts from stored data. Revisions continue above those of the original cluster
                      and of earlier restores, and can exceed 32 bits.
                    properties:
                      allowIncomplete:
                        description: >-
                          Proceeds even if newer data is unusable, or another history of the cluster
                          might be the one that you want.
                        type: boolean
                      backup:
                        description: Name of the stored backup. Defaults to the newest valid one.
                        maxLength: 63
                        nullable: true
                        pattern: ^conclave-[0-9]{8}T[0-9]{6}Z-[0-9]{19}-[0-9a-f]{16}$
                        type: string
                      clusterId:
                        description: >-
                          ID of the cluster to restore, from its `status.clusterId`. Needed if the
                          location holds backups of more than one cluster.
                        maxLength: 16
                        nullable: true
                        pattern: ^[0-9a-f]{1,16}$
                        type: string
                      place:
                        description: "A backup location: a bucket, or a volume in this namespace."
                        properties:
                          authority:
                            description: >-
                              Key in the `credentials` Secret that holds the object store's CA certificates
                              (PEM).
                            maxLength: 253
                            nullable: true
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          claim:
                            description: Name of a `PersistentVolumeClaim`.
                            maxLength: 253
                            minLength: 1
                            nullable: true
                            type: string
                          credentials:
                            description: >-
                              Name of a Secret. Each key becomes an environment variable, such as
                              `AWS_ACCESS_KEY_ID`, and a file in `/run/credentials`.
                            maxLength: 253
                            minLength: 1
                            nullable: true
                            type: string
                          encryptionKeySecret:
                            description: >-
                              Encryption keys, one per line, each 32 random bytes in base64. The first key
                              encrypts; any of them decrypts.
                            nullable: true
                            properties:
                              key:
                                description: Key within the Secret.
                                maxLength: 253
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - key
                            - name
                            type: object
                          endpoint:
                            description: URL of a self-hosted object store, such as `https://minio.shop.svc:9000`.
                            maxLength: 500
                            nullable: true
                            pattern: ^https?://[A-Za-z0-9._:/\[\]-]+$
                            type: string
                          url:
                            description: "Bucket URL: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`."
                            maxLength: 500
                            nullable: true
                            pattern: ^(s3|gs|az)://[A-Za-z0-9._/-]+$
                            type: string
                        type: object
                        x-kubernetes-validations:
                        - message: set exactly one of `url` and `claim`
                          rule: has(self.url) != has(self.claim)
                        - fieldPath: .endpoint
                          message: "`endpoint` requires `url`"
                          rule: "!has(self.endpoint) || has(self.url)"
                        - fieldPath: .authority
                          message: "`authority` requires `credentials`, because it names a key of the Secret"
                          rule: "!has(self.authority) || has(self.credentials)"
                      snapshot:
                        description: >-
                          Name of a file from `etcdctl snapshot save` in this location, to restore
                          instead of a backup.
                        maxLength: 500
                        nullable: true
                        pattern: ^[A-Za-z0-9_][A-Za-z0-9._:+=-]*$
                        type: string
                      toEnd:
                        description: Restores `backup` and all increments that follow it.
                        type: boolean
                      toIndex:
                        description: >-
                          Restores exactly the writes up to this Raft index. Unlike a revision, it also
                          counts ZooKeeper writes. Needs a continuous backup.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                      toRevision:
                        description: Restores exactly the writes up to this revision. Needs a continuous backup.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                      toTime:
                        description: >-
                          Restores exactly the writes up to this RFC 3339 time, such as
                          `2026-12-24T17:29:59Z`. Needs a continuous backup.
                        maxLength: 40
                        nullable: true
                        pattern: ^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:]{8}(\.[0-9]+)?(Z|[+-][0-9:]{5})$
                        type: string
                    required:
                    - place
                    type: object
                    x-kubernetes-validations:
                    - message: set at most one of `toRevision`, `toTime`, `toIndex` and `toEnd`
                      rule: "[has(self.toRevision), has(self.toTime), has(self.toIndex), has(self.toEnd) && self.toEnd].filter(x, x).size() <= 1"
                    - message: "`toEnd` requires `backup`"
                      rule: "!has(self.toEnd) || !self.toEnd || has(self.backup)"
                    - message: "`snapshot` cannot be combined with `backup`, `clusterId`, `toRevision`, `toTime` or `toIndex`"
                      rule: "!has(self.snapshot) || !(has(self.backup) || has(self.clusterId) || has(self.toRevision) || has(self.toTime) || has(self.toIndex))"
                required:
                - restore
                type: object
              console:
                description: >-
                  The web console at `/ui/` on the client port. If unset, the server's default
                  applies.
                enum:
                - Enabled
                - ReadOnly
                - Disabled
                - null
                nullable: true
                type: string
              discovery:
                description: Interfaces of the service registry. All are off by default.
                properties:
                  anonymousUser:
                    description: >-
                      With authentication enabled, DNS and callers without credentials act as this
                      user.
                    maxLength: 63
                    minLength: 1
                    nullable: true
                    type: string
                  consul:
                    description: Serves Consul's HTTP API on port 8500 of the client Service.
                    type: boolean
                  dns:
                    description: Serves DNS on port 53 of the Service `NAME-dns`.
                    type: boolean
                  dnsAllow:
                    description: >-
                      CIDR ranges that may send DNS queries. Defaults to loopback and private
                      networks.
                    items:
                      pattern: ^[0-9A-Fa-f.:]+/[0-9]{1,3}$
                      type: string
                    maxItems: 64
                    type: array
                  dnsDomain:
                    description: The DNS zone. Defaults to `conclave`.
                    maxLength: 200
                    nullable: true
                    pattern: ^([a-z0-9-]+\.)*[a-z0-9-]+\.?$
                    type: string
                  healthCheckTargets:
                    description: CIDR ranges that health checks may connect to. If unset, members run no probes.
                    items:
                      pattern: ^[0-9A-Fa-f.:]+/[0-9]{1,3}$
                      type: string
                    maxItems: 64
                    type: array
                  httpSd:
                    description: Serves Prometheus HTTP service discovery on the client port.
                    type: boolean
                  plaintext:
                    description: >-
                      Serves Consul's API and xDS without TLS or client certificates, even if the
                      client port has them.
                    type: boolean
                  xds:
                    description: Serves xDS on port 18000 of the client Service.
                    type: boolean
                type: object
              finalizeVersion:
                description: |-
                  Finalizes the upgrade to this version once all members run it. After that, they cannot return to an earlier version.
                  It has no effect while it differs from `version`.
                maxLength: 14
                nullable: true
                pattern: ^[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}$
                type: string
              hibernate:
                description: Stops all Pods and keeps the disks.
                type: boolean
              image:
                description: The container image.
                properties:
                  digest:
                    description: Image digest (`sha256:…`). Overrides the tag.
                    nullable: true
                    pattern: ^sha256:[0-9a-f]{64}$
                    type: string
                  pullPolicy:
                    description: When the kubelet pulls the image. Defaults to `IfNotPresent`.
                    enum:
                    - IfNotPresent
                    - Always
                    - Never
                    type: string
                  pullSecrets:
                    description: Secrets with the credentials for a private registry.
                    items:
                      description: >-
                        LocalObjectReference contains enough information to let you locate the
                        referenced object inside the same namespace.
                      properties:
                        name:
                          description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 16
                    type: array
                  repository:
                    description: Repository without a tag. Defaults to the project's repository.
                    maxLength: 255
                    type: string
                  tag:
                    description: >-
                      Image tag. Defaults to `version`, which must still be the version of the server
                      in the image.
                    maxLength: 128
                    pattern: ^([A-Za-z0-9_][A-Za-z0-9._-]*)?$
                    type: string
                type: object
              paused:
                description: Stops the operator from changing the cluster.
                type: boolean
              pod:
                description: Settings for member Pods.
                properties:
                  affinity:
                    description: Affinity is a group of affinity scheduling rules.
                    nullable: true
                    properties:
                      nodeAffinity:
                        description: Describes node affinity scheduling rules for the pod.
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the affinity
                              expressions specified by this field, but it may choose a node that violates one or
                              more of the expressions. The node that is most preferred is the one with the
                              greatest sum of weights, i.e. for each node that meets all of the scheduling
                              requirements (resource request, requiredDuringScheduling affinity expressions, etc.),
                              compute a sum by iterating through the elements of this field and adding "weight"
                              to the sum if the node matches the corresponding matchExpressions; the node(s)
                              with the highest sum are the most preferred.
                            items:
                              description: >-
                                An empty preferred scheduling term matches all objects with implicit weight 0
                                (i.e. it's a no-op). A null preferred scheduling term matches no objects (i.e. is
                                also a no-op).
                              properties:
                                preference:
                                  description: A node selector term, associated with the corresponding weight.
                                  properties:
                                    matchExpressions:
                                      description: A list of node selector requirements by node's labels.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              Represents a key's relationship to a set of values. Valid operators are In,
                                              NotIn, Exists, DoesNotExist. Gt, and Lt.
                                            type: string
                                          values:
                                            description: >-
                                              An array of string values. If the operator is In or NotIn, the values array
                                              must be non-empty. If the operator is Exists or DoesNotExist, the values array must
                                              be empty. If the operator is Gt or Lt, the values array must have a single
                                              element, which will be interpreted as an integer. This array is replaced during a
                                              strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      description: A list of node selector requirements by node's fields.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              Represents a key's relationship to a set of values. Valid operators are In,
                                              NotIn, Exists, DoesNotExist. Gt, and Lt.
                                            type: string
                                          values:
                                            description: >-
                                              An array of string values. If the operator is In or NotIn, the values array
                                              must be non-empty. If the operator is Exists or DoesNotExist, the values array must
                                              be empty. If the operator is Gt or Lt, the values array must have a single
                                              element, which will be interpreted as an integer. This array is replaced during a
                                              strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                weight:
                                  description: >-
                                    Weight associated with matching the corresponding nodeSelectorTerm, in the
                                    range 1-100.
                                  format: int32
                                  type: integer
                              required:
                              - preference
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the affinity requirements specified by this field are not met at scheduling
                              time, the pod will not be scheduled onto the node. If the affinity requirements
                              specified by this field cease to be met at some point during pod execution (e.g.
                              due to an update), the system may or may not try to eventually evict the pod from
                              its node.
                            properties:
                              nodeSelectorTerms:
                                description: Required. A list of node selector terms. The terms are ORed.
                                items:
                                  description: >-
                                    A null or empty node selector term matches no objects. The requirements of them
                                    are ANDed. The TopologySelectorTerm type implements a subset of the
                                    NodeSelectorTerm.
                                  properties:
                                    matchExpressions:
                                      description: A list of node selector requirements by node's labels.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              Represents a key's relationship to a set of values. Valid operators are In,
                                              NotIn, Exists, DoesNotExist. Gt, and Lt.
                                            type: string
                                          values:
                                            description: >-
                                              An array of string values. If the operator is In or NotIn, the values array
                                              must be non-empty. If the operator is Exists or DoesNotExist, the values array must
                                              be empty. If the operator is Gt or Lt, the values array must have a single
                                              element, which will be interpreted as an integer. This array is replaced during a
                                              strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      description: A list of node selector requirements by node's fields.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              Represents a key's relationship to a set of values. Valid operators are In,
                                              NotIn, Exists, DoesNotExist. Gt, and Lt.
                                            type: string
                                          values:
                                            description: >-
                                              An array of string values. If the operator is In or NotIn, the values array
                                              must be non-empty. If the operator is Exists or DoesNotExist, the values array must
                                              be empty. If the operator is Gt or Lt, the values array must have a single
                                              element, which will be interpreted as an integer. This array is replaced during a
                                              strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                type: array
                            required:
                            - nodeSelectorTerms
                            type: object
                        type: object
                      podAffinity:
                        description: >-
                          Describes pod affinity scheduling rules (e.g. co-locate this pod in the same
                          node, zone, etc. as some other pod(s)).
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the affinity
                              expressions specified by this field, but it may choose a node that violates one or
                              more of the expressions. The node that is most preferred is the one with the
                              greatest sum of weights, i.e. for each node that meets all of the scheduling
                              requirements (resource request, requiredDuringScheduling affinity expressions, etc.),
                              compute a sum by iterating through the elements of this field and adding "weight"
                              to the sum if the node has pods which matches the corresponding podAffinityTerm;
                              the node(s) with the highest sum are the most preferred.
                            items:
                              description: >-
                                The weights of all of the matched WeightedPodAffinityTerm fields are added
                                per-node to find the most preferred node(s)
                              properties:
                                podAffinityTerm:
                                  description: Required. A pod affinity term, associated with the corresponding weight.
                                  properties:
                                    labelSelector:
                                      description: >-
                                        A label query over a set of resources, in this case pods. If it's null, this
                                        PodAffinityTerm matches with no Pods.
                                      properties:
                                        matchExpressions:
                                          description: >-
                                            matchExpressions is a list of label selector requirements. The requirements are
                                            ANDed.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                type: string
                                              operator:
                                                description: >-
                                                  operator represents a key's relationship to a set of values. Valid operators
                                                  are In, NotIn, Exists and DoesNotExist.
                                                type: string
                                              values:
                                                description: >-
                                                  values is an array of string values. If the operator is In or NotIn, the values
                                                  array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                                  array must be empty. This array is replaced during a strategic merge patch.
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          description: >-
                                            matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                            matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                            "key", the operator is "In", and the values array contains only "value". The
                                            requirements are ANDed.
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      description: >-
                                        MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration. The keys are used to lookup values from the incoming pod
                                        labels, those key-value labels are merged with `labelSelector` as `key in (value)` to
                                        select the group of existing pods which pods will be taken into consideration for
                                        the incoming pod's pod (anti) affinity. Keys that don't exist in the incoming pod
                                        labels will be ignored. The default value is empty. The same key is forbidden to
                                        exist in both matchLabelKeys and labelSelector. Also, matchLabelKeys cannot be
                                        set when labelSelector isn't set.
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      description: >-
                                        MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration. The keys are used to lookup values from the incoming pod
                                        labels, those key-value labels are merged with `labelSelector` as `key notin
                                        (value)` to select the group of existing pods which pods will be taken into
                                        consideration for the incoming pod's pod (anti) affinity. Keys that don't exist in the
                                        incoming pod labels will be ignored. The default value is empty. The same key is
                                        forbidden to exist in both mismatchLabelKeys and labelSelector. Also, mismatchLabelKeys
                                        cannot be set when labelSelector isn't set.
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      description: >-
                                        A label query over the set of namespaces that the term applies to. The term is
                                        applied to the union of the namespaces selected by this field and the ones listed
                                        in the namespaces field. null selector and null or empty namespaces list means
                                        "this pod's namespace". An empty selector ({}) matches all namespaces.
                                      properties:
                                        matchExpressions:
                                          description: >-
                                            matchExpressions is a list of label selector requirements. The requirements are
                                            ANDed.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                type: string
                                              operator:
                                                description: >-
                                                  operator represents a key's relationship to a set of values. Valid operators
                                                  are In, NotIn, Exists and DoesNotExist.
                                                type: string
                                              values:
                                                description: >-
                                                  values is an array of string values. If the operator is In or NotIn, the values
                                                  array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                                  array must be empty. This array is replaced during a strategic merge patch.
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          description: >-
                                            matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                            matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                            "key", the operator is "In", and the values array contains only "value". The
                                            requirements are ANDed.
                                          type: object
                                      type: object
                                    namespaces:
                                      description: >-
                                        namespaces specifies a static list of namespace names that the term applies to.
                                        The term is applied to the union of the namespaces listed in this field and the
                                        ones selected by namespaceSelector. null or empty namespaces list and null
                                        namespaceSelector means "this pod's namespace".
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      description: >-
                                        This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                        the pods matching the labelSelector in the specified namespaces, where
                                        co-located is defined as running on a node whose value of the label with key topologyKey
                                        matches that of any node on which any of the selected pods is running. Empty
                                        topologyKey is not allowed.
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  description: >-
                                    weight associated with matching the corresponding podAffinityTerm, in the range
                                    1-100.
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the affinity requirements specified by this field are not met at scheduling
                              time, the pod will not be scheduled onto the node. If the affinity requirements
                              specified by this field cease to be met at some point during pod execution (e.g.
                              due to a pod label update), the system may or may not try to eventually evict the
                              pod from its node. When there are multiple elements, the lists of nodes
                              corresponding to each podAffinityTerm are intersected, i.e. all terms must be satisfied.
                            items:
                              description: >-
                                Defines a set of pods (namely those matching the labelSelector relative to the
                                given namespace(s)) that this pod should be co-located (affinity) or not
                                co-located (anti-affinity) with, where co-located is defined as running on a node whose
                                value of the label with key <topologyKey> matches that of any node on which a pod
                                of the set of pods is running
                              properties:
                                labelSelector:
                                  description: >-
                                    A label query over a set of resources, in this case pods. If it's null, this
                                    PodAffinityTerm matches with no Pods.
                                  properties:
                                    matchExpressions:
                                      description: >-
                                        matchExpressions is a list of label selector requirements. The requirements are
                                        ANDed.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              operator represents a key's relationship to a set of values. Valid operators
                                              are In, NotIn, Exists and DoesNotExist.
                                            type: string
                                          values:
                                            description: >-
                                              values is an array of string values. If the operator is In or NotIn, the values
                                              array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                              array must be empty. This array is replaced during a strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                        matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                        "key", the operator is "In", and the values array contains only "value". The
                                        requirements are ANDed.
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  description: >-
                                    MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration. The keys are used to lookup values from the incoming pod
                                    labels, those key-value labels are merged with `labelSelector` as `key in (value)` to
                                    select the group of existing pods which pods will be taken into consideration for
                                    the incoming pod's pod (anti) affinity. Keys that don't exist in the incoming pod
                                    labels will be ignored. The default value is empty. The same key is forbidden to
                                    exist in both matchLabelKeys and labelSelector. Also, matchLabelKeys cannot be
                                    set when labelSelector isn't set.
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  description: >-
                                    MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration. The keys are used to lookup values from the incoming pod
                                    labels, those key-value labels are merged with `labelSelector` as `key notin
                                    (value)` to select the group of existing pods which pods will be taken into
                                    consideration for the incoming pod's pod (anti) affinity. Keys that don't exist in the
                                    incoming pod labels will be ignored. The default value is empty. The same key is
                                    forbidden to exist in both mismatchLabelKeys and labelSelector. Also, mismatchLabelKeys
                                    cannot be set when labelSelector isn't set.
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  description: >-
                                    A label query over the set of namespaces that the term applies to. The term is
                                    applied to the union of the namespaces selected by this field and the ones listed
                                    in the namespaces field. null selector and null or empty namespaces list means
                                    "this pod's namespace". An empty selector ({}) matches all namespaces.
                                  properties:
                                    matchExpressions:
                                      description: >-
                                        matchExpressions is a list of label selector requirements. The requirements are
                                        ANDed.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              operator represents a key's relationship to a set of values. Valid operators
                                              are In, NotIn, Exists and DoesNotExist.
                                            type: string
                                          values:
                                            description: >-
                                              values is an array of string values. If the operator is In or NotIn, the values
                                              array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                              array must be empty. This array is replaced during a strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                        matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                        "key", the operator is "In", and the values array contains only "value". The
                                        requirements are ANDed.
                                      type: object
                                  type: object
                                namespaces:
                                  description: >-
                                    namespaces specifies a static list of namespace names that the term applies to.
                                    The term is applied to the union of the namespaces listed in this field and the
                                    ones selected by namespaceSelector. null or empty namespaces list and null
                                    namespaceSelector means "this pod's namespace".
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  description: >-
                                    This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                    the pods matching the labelSelector in the specified namespaces, where
                                    co-located is defined as running on a node whose value of the label with key topologyKey
                                    matches that of any node on which any of the selected pods is running. Empty
                                    topologyKey is not allowed.
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                      podAntiAffinity:
                        description: >-
                          Describes pod anti-affinity scheduling rules (e.g. avoid putting this pod in
                          the same node, zone, etc. as some other pod(s)).
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the
                              anti-affinity expressions specified by this field, but it may choose a node that violates
                              one or more of the expressions. The node that is most preferred is the one with
                              the greatest sum of weights, i.e. for each node that meets all of the scheduling
                              requirements (resource request, requiredDuringScheduling anti-affinity expressions,
                              etc.), compute a sum by iterating through the elements of this field and adding
                              "weight" to the sum if the node has pods which matches the corresponding
                              podAffinityTerm; the node(s) with the highest sum are the most preferred.
                            items:
                              description: >-
                                The weights of all of the matched WeightedPodAffinityTerm fields are added
                                per-node to find the most preferred node(s)
                              properties:
                                podAffinityTerm:
                                  description: Required. A pod affinity term, associated with the corresponding weight.
                                  properties:
                                    labelSelector:
                                      description: >-
                                        A label query over a set of resources, in this case pods. If it's null, this
                                        PodAffinityTerm matches with no Pods.
                                      properties:
                                        matchExpressions:
                                          description: >-
                                            matchExpressions is a list of label selector requirements. The requirements are
                                            ANDed.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                type: string
                                              operator:
                                                description: >-
                                                  operator represents a key's relationship to a set of values. Valid operators
                                                  are In, NotIn, Exists and DoesNotExist.
                                                type: string
                                              values:
                                                description: >-
                                                  values is an array of string values. If the operator is In or NotIn, the values
                                                  array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                                  array must be empty. This array is replaced during a strategic merge patch.
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          description: >-
                                            matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                            matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                            "key", the operator is "In", and the values array contains only "value". The
                                            requirements are ANDed.
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      description: >-
                                        MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration. The keys are used to lookup values from the incoming pod
                                        labels, those key-value labels are merged with `labelSelector` as `key in (value)` to
                                        select the group of existing pods which pods will be taken into consideration for
                                        the incoming pod's pod (anti) affinity. Keys that don't exist in the incoming pod
                                        labels will be ignored. The default value is empty. The same key is forbidden to
                                        exist in both matchLabelKeys and labelSelector. Also, matchLabelKeys cannot be
                                        set when labelSelector isn't set.
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      description: >-
                                        MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration. The keys are used to lookup values from the incoming pod
                                        labels, those key-value labels are merged with `labelSelector` as `key notin
                                        (value)` to select the group of existing pods which pods will be taken into
                                        consideration for the incoming pod's pod (anti) affinity. Keys that don't exist in the
                                        incoming pod labels will be ignored. The default value is empty. The same key is
                                        forbidden to exist in both mismatchLabelKeys and labelSelector. Also, mismatchLabelKeys
                                        cannot be set when labelSelector isn't set.
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      description: >-
                                        A label query over the set of namespaces that the term applies to. The term is
                                        applied to the union of the namespaces selected by this field and the ones listed
                                        in the namespaces field. null selector and null or empty namespaces list means
                                        "this pod's namespace". An empty selector ({}) matches all namespaces.
                                      properties:
                                        matchExpressions:
                                          description: >-
                                            matchExpressions is a list of label selector requirements. The requirements are
                                            ANDed.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                type: string
                                              operator:
                                                description: >-
                                                  operator represents a key's relationship to a set of values. Valid operators
                                                  are In, NotIn, Exists and DoesNotExist.
                                                type: string
                                              values:
                                                description: >-
                                                  values is an array of string values. If the operator is In or NotIn, the values
                                                  array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                                  array must be empty. This array is replaced during a strategic merge patch.
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          description: >-
                                            matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                            matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                            "key", the operator is "In", and the values array contains only "value". The
                                            requirements are ANDed.
                                          type: object
                                      type: object
                                    namespaces:
                                      description: >-
                                        namespaces specifies a static list of namespace names that the term applies to.
                                        The term is applied to the union of the namespaces listed in this field and the
                                        ones selected by namespaceSelector. null or empty namespaces list and null
                                        namespaceSelector means "this pod's namespace".
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      description: >-
                                        This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                        the pods matching the labelSelector in the specified namespaces, where
                                        co-located is defined as running on a node whose value of the label with key topologyKey
                                        matches that of any node on which any of the selected pods is running. Empty
                                        topologyKey is not allowed.
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  description: >-
                                    weight associated with matching the corresponding podAffinityTerm, in the range
                                    1-100.
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the anti-affinity requirements specified by this field are not met at
                              scheduling time, the pod will not be scheduled onto the node. If the anti-affinity
                              requirements specified by this field cease to be met at some point during pod
                              execution (e.g. due to a pod label update), the system may or may not try to eventually
                              evict the pod from its node. When there are multiple elements, the lists of nodes
                              corresponding to each podAffinityTerm are intersected, i.e. all terms must be
                              satisfied.
                            items:
                              description: >-
                                Defines a set of pods (namely those matching the labelSelector relative to the
                                given namespace(s)) that this pod should be co-located (affinity) or not
                                co-located (anti-affinity) with, where co-located is defined as running on a node whose
                                value of the label with key <topologyKey> matches that of any node on which a pod
                                of the set of pods is running
                              properties:
                                labelSelector:
                                  description: >-
                                    A label query over a set of resources, in this case pods. If it's null, this
                                    PodAffinityTerm matches with no Pods.
                                  properties:
                                    matchExpressions:
                                      description: >-
                                        matchExpressions is a list of label selector requirements. The requirements are
                                        ANDed.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              operator represents a key's relationship to a set of values. Valid operators
                                              are In, NotIn, Exists and DoesNotExist.
                                            type: string
                                          values:
                                            description: >-
                                              values is an array of string values. If the operator is In or NotIn, the values
                                              array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                              array must be empty. This array is replaced during a strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                        matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                        "key", the operator is "In", and the values array contains only "value". The
                                        requirements are ANDed.
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  description: >-
                                    MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration. The keys are used to lookup values from the incoming pod
                                    labels, those key-value labels are merged with `labelSelector` as `key in (value)` to
                                    select the group of existing pods which pods will be taken into consideration for
                                    the incoming pod's pod (anti) affinity. Keys that don't exist in the incoming pod
                                    labels will be ignored. The default value is empty. The same key is forbidden to
                                    exist in both matchLabelKeys and labelSelector. Also, matchLabelKeys cannot be
                                    set when labelSelector isn't set.
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  description: >-
                                    MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration. The keys are used to lookup values from the incoming pod
                                    labels, those key-value labels are merged with `labelSelector` as `key notin
                                    (value)` to select the group of existing pods which pods will be taken into
                                    consideration for the incoming pod's pod (anti) affinity. Keys that don't exist in the
                                    incoming pod labels will be ignored. The default value is empty. The same key is
                                    forbidden to exist in both mismatchLabelKeys and labelSelector. Also, mismatchLabelKeys
                                    cannot be set when labelSelector isn't set.
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  description: >-
                                    A label query over the set of namespaces that the term applies to. The term is
                                    applied to the union of the namespaces selected by this field and the ones listed
                                    in the namespaces field. null selector and null or empty namespaces list means
                                    "this pod's namespace". An empty selector ({}) matches all namespaces.
                                  properties:
                                    matchExpressions:
                                      description: >-
                                        matchExpressions is a list of label selector requirements. The requirements are
                                        ANDed.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            type: string
                                          operator:
                                            description: >-
                                              operator represents a key's relationship to a set of values. Valid operators
                                              are In, NotIn, Exists and DoesNotExist.
                                            type: string
                                          values:
                                            description: >-
                                              values is an array of string values. If the operator is In or NotIn, the values
                                              array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                              array must be empty. This array is replaced during a strategic merge patch.
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                        matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                        "key", the operator is "In", and the values array contains only "value". The
                                        requirements are ANDed.
                                      type: object
                                  type: object
                                namespaces:
                                  description: >-
                                    namespaces specifies a static list of namespace names that the term applies to.
                                    The term is applied to the union of the namespaces listed in this field and the
                                    ones selected by namespaceSelector. null or empty namespaces list and null
                                    namespaceSelector means "this pod's namespace".
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  description: >-
                                    This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                    the pods matching the labelSelector in the specified namespaces, where
                                    co-located is defined as running on a node whose value of the label with key topologyKey
                                    matches that of any node on which any of the selected pods is running. Empty
                                    topologyKey is not allowed.
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                    type: object
                  annotations:
                    additionalProperties:
                      type: string
                    description: Extra annotations.
                    type: object
                  env:
                    description: >-
                      Extra environment variables for the server container. One with a `secretKeyRef`
                      can set a server flag.
                    items:
                      description: EnvVar represents an environment variable present in a Container.
                      properties:
                        name:
                          description: Name of the environment variable. Must be a C_IDENTIFIER.
                          maxLength: 1024
                          type: string
                        value:
                          description: "Variable references $(VAR_NAME) are expanded using the previously defined environment variables in the container and any service environment variables. If a variable cannot be resolved, the reference in the input string will be unchanged. Double $$ are reduced to a single $, which allows for escaping the $(VAR_NAME) syntax: i.e. \"$$(VAR_NAME)\" will produce the string literal \"$(VAR_NAME)\". Escaped references will never be expanded, regardless of whether the variable exists or not. Defaults to \"\"."
                          type: string
                        valueFrom:
                          description: >-
                            Source for the environment variable's value. Cannot be used if value is not
                            empty.
                          properties:
                            configMapKeyRef:
                              description: Selects a key of a ConfigMap.
                              properties:
                                key:
                                  description: The key to select.
                                  type: string
                                name:
                                  description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                                  type: string
                                optional:
                                  description: Specify whether the ConfigMap or its key must be defined
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                            fieldRef:
                              description: "Selects a field of the pod: supports metadata.name, metadata.namespace, `metadata.labels['<KEY>']`, `metadata.annotations['<KEY>']`, spec.nodeName, spec.serviceAccountName, status.hostIP, status.podIP, status.podIPs."
                              properties:
                                apiVersion:
                                  description: Version of the schema the FieldPath is written in terms of, defaults to "v1".
                                  type: string
                                fieldPath:
                                  description: Path of the field to select in the specified API version.
                                  type: string
                              required:
                              - fieldPath
                              type: object
                            resourceFieldRef:
                              description: "Selects a resource of the container: only resources limits and requests (limits.cpu, limits.memory, limits.ephemeral-storage, requests.cpu, requests.memory and requests.ephemeral-storage) are currently supported."
                              properties:
                                containerName:
                                  description: "Container name: required for volumes, optional for env vars"
                                  type: string
                                divisor:
                                  description: Specifies the output format of the exposed resources, defaults to "1"
                                  nullable: true
                                  x-kubernetes-int-or-string: true
                                resource:
                                  description: "Required: resource to select"
                                  type: string
                              required:
                              - resource
                              type: object
                            secretKeyRef:
                              description: Selects a key of a secret in the pod's namespace
                              properties:
                                key:
                                  description: The key of the secret to select from.  Must be a valid secret key.
                                  type: string
                                name:
                                  description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                                  type: string
                                optional:
                                  description: Specify whether the Secret or its key must be defined
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                          type: object
                      required:
                      - name
                      type: object
                    maxItems: 64
                    type: array
                  labels:
                    additionalProperties:
                      type: string
                    description: Extra labels.
                    type: object
                  nodeSelector:
                    additionalProperties:
                      type: string
                    description: Labels that a node must have.
                    type: object
                  priorityClassName:
                    description: Name of a `PriorityClass`.
                    nullable: true
                    type: string
                  resources:
                    description: >-
                      CPU and memory of the server. Defaults to requests of 100m and 256Mi; `{}`
                      requests nothing.
                    nullable: true
                    properties:
                      claims:
                        description: |-
                          Claims lists the names of resources, defined in spec.resourceClaims, that are used by this container.

                          This is an alpha field and requires enabling the DynamicResourceAllocation feature gate.

                          This field is immutable. It can only be set for containers.
                        items:
                          description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                          properties:
                            name:
                              description: >-
                                Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                                where this field is used. It makes that resource available inside a container.
                              type: string
                            request:
                              description: >-
                                Request is the name chosen for a request in the referenced claim. If empty,
                                everything from the claim is made available, otherwise only the result of this
                                request.
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                      requests:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                    type: object
                  securityContext:
                    description: |-
                      Security context of member and backup Pods. If unset, they run as user and group 65532, except on OpenShift. If set, only
                      the IDs given here are used. `runAsNonRoot` and the seccomp profile keep their restricted defaults unless overridden.
                    nullable: true
                    properties:
                      appArmorProfile:
                        description: >-
                          appArmorProfile is the AppArmor options to use by the containers in this pod.
                          Note that this field cannot be set when spec.os.name is windows.
                        properties:
                          localhostProfile:
                            description: >-
                              localhostProfile indicates a profile loaded on the node that should be used.
                              The profile must be preconfigured on the node to work. Must match the loaded name
                              of the profile. Must be set if and only if type is "Localhost".
                            type: string
                          type:
                            description: |-
                              type indicates which kind of AppArmor profile will be applied. Valid options are:
                                Localhost - a profile pre-loaded on the node.
                                RuntimeDefault - the container runtime's default profile.
                                Unconfined - no AppArmor enforcement.
                            type: string
                        required:
                        - type
                        type: object
                      fsGroup:
                        description: |-
                          A special supplemental group that applies to all containers in a pod. Some volume types allow the Kubelet to change the ownership of that volume to be owned by the pod:

                          1. The owning GID will be the FSGroup 2. The setgid bit is set (new files created in the volume will be owned by FSGroup) 3. The permission bits are OR'd with rw-rw----.

                          If unset, the Kubelet will not modify the ownership and permissions of any volume. Note that this field cannot be set when spec.os.name is windows.
                        format: int64
                        type: integer
                      fsGroupChangePolicy:
                        description: "fsGroupChangePolicy defines behavior of changing ownership and permission of the volume before being exposed inside Pod. This field will only apply to volume types which support fsGroup based ownership(and permissions). It will have no effect on ephemeral volume types such as: secret, configmaps and emptydir. Valid values are \"OnRootMismatch\" and \"Always\". If not specified, \"Always\" is used. Note that this field cannot be set when spec.os.name is windows."
                        type: string
                      runAsGroup:
                        description: >-
                          The GID to run the entrypoint of the container process. Uses runtime default if
                          unset. May also be set in SecurityContext.  If set in both SecurityContext and
                          PodSecurityContext, the value specified in SecurityContext takes precedence for
                          that container. Note that this field cannot be set when spec.os.name is windows.
                        format: int64
                        type: integer
                      runAsNonRoot:
                        description: >-
                          Indicates that the container must run as a non-root user. If true, the Kubelet
                          will validate the image at runtime to ensure that it does not run as UID 0 (root)
                          and fail to start the container if it does. If unset or false, no such
                          validation will be performed. May also be set in SecurityContext.  If set in both
                          SecurityContext and PodSecurityContext, the value specified in SecurityContext takes
                          precedence.
                        type: boolean
                      runAsUser:
                        description: >-
                          The UID to run the entrypoint of the container process. Defaults to user
                          specified in image metadata if unspecified. May also be set in SecurityContext.  If set
                          in both SecurityContext and PodSecurityContext, the value specified in
                          SecurityContext takes precedence for that container. Note that this field cannot be set
                          when spec.os.name is windows.
                        format: int64
                        type: integer
                      seLinuxChangePolicy:
                        description: |-
                          seLinuxChangePolicy defines how the container's SELinux label is applied to all volumes used by the Pod. It has no effect on nodes that do not support SELinux or to volumes does not support SELinux. Valid values are "MountOption" and "Recursive".

                          "Recursive" means relabeling of all files on all Pod volumes by the container runtime. This may be slow for large volumes, but allows mixing privileged and unprivileged Pods sharing the same volume on the same node.

                          "MountOption" mounts all eligible Pod volumes with `-o context` mount option. This requires all Pods that share the same volume to use the same SELinux label. It is not possible to share the same volume among privileged and unprivileged Pods. Eligible volumes are in-tree FibreChannel and iSCSI volumes, and all CSI volumes whose CSI driver announces SELinux support by setting spec.seLinuxMount: true in their CSIDriver instance. Other volumes are always re-labelled recursively. "MountOption" value is allowed only when SELinuxMount feature gate is enabled.

                          If not specified and SELinuxMount feature gate is enabled, "MountOption" is used. If not specified and SELinuxMount feature gate is disabled, "MountOption" is used for ReadWriteOncePod volumes and "Recursive" for all other volumes.

                          This field affects only Pods that have SELinux label set, either in PodSecurityContext or in SecurityContext of all containers.

                          All Pods that use the same volume should use the same seLinuxChangePolicy, otherwise some pods can get stuck in ContainerCreating state. Note that this field cannot be set when spec.os.name is windows.
                        type: string
                      seLinuxOptions:
                        description: >-
                          The SELinux context to be applied to all containers. If unspecified, the
                          container runtime will allocate a random SELinux context for each container.  May also
                          be set in SecurityContext.  If set in both SecurityContext and
                          PodSecurityContext, the value specified in SecurityContext takes precedence for that container.
                          Note that this field cannot be set when spec.os.name is windows.
                        properties:
                          level:
                            description: Level is SELinux level label that applies to the container.
                            type: string
                          role:
                            description: Role is a SELinux role label that applies to the container.
                            type: string
                          type:
                            description: Type is a SELinux type label that applies to the container.
                            type: string
                          user:
                            description: User is a SELinux user label that applies to the container.
                            type: string
                        type: object
                      seccompProfile:
                        description: >-
                          The seccomp options to use by the containers in this pod. Note that this field
                          cannot be set when spec.os.name is windows.
                        properties:
                          localhostProfile:
                            description: >-
                              localhostProfile indicates a profile defined in a file on the node should be
                              used. The profile must be preconfigured on the node to work. Must be a descending
                              path, relative to the kubelet's configured seccomp profile location. Must be set
                              if type is "Localhost". Must NOT be set for any other type.
                            type: string
                          type:
                            description: |-
                              type indicates which kind of seccomp profile will be applied. Valid options are:

                              Localhost - a profile defined in a file on the node should be used. RuntimeDefault - the container runtime default profile should be used. Unconfined - no profile should be applied.
                            type: string
                        required:
                        - type
                        type: object
                      supplementalGroups:
                        description: >-
                          A list of groups applied to the first process run in each container, in
                          addition to the container's primary GID and fsGroup (if specified).  If the
                          SupplementalGroupsPolicy feature is enabled, the supplementalGroupsPolicy field determines
                          whether these are in addition to or instead of any group memberships defined in the
                          container image. If unspecified, no additional groups are added, though group
                          memberships defined in the container image may still be used, depending on the
                          supplementalGroupsPolicy field. Note that this field cannot be set when spec.os.name
                          is windows.
                        items:
                          format: int64
                          type: integer
                        type: array
                      supplementalGroupsPolicy:
                        description: >-
                          Defines how supplemental groups of the first container processes are
                          calculated. Valid values are "Merge" and "Strict". If not specified, "Merge" is used.
                          (Alpha) Using the field requires the SupplementalGroupsPolicy feature gate to be
                          enabled and the container runtime must implement support for this feature. Note that
                          this field cannot be set when spec.os.name is windows.
                        type: string
                      sysctls:
                        description: >-
                          Sysctls hold a list of namespaced sysctls used for the pod. Pods with
                          unsupported sysctls (by the container runtime) might fail to launch. Note that this field
                          cannot be set when spec.os.name is windows.
                        items:
                          description: Sysctl defines a kernel parameter to be set
                          properties:
                            name:
                              description: Name of a property to set
                              type: string
                            value:
                              description: Value of a property to set
                              type: string
                          required:
                          - name
                          - value
                          type: object
                        type: array
                      windowsOptions:
                        description: >-
                          The Windows specific settings applied to all containers. If unspecified, the
                          options within a container's SecurityContext will be used. If set in both
                          SecurityContext and PodSecurityContext, the value specified in SecurityContext takes
                          precedence. Note that this field cannot be set when spec.os.name is linux.
                        properties:
                          gmsaCredentialSpec:
                            description: >-
                              GMSACredentialSpec is where the GMSA admission webhook
                              (https://github.com/kubernetes-sigs/windows-gmsa) inlines the contents of the GMSA credential spec named
                              by the GMSACredentialSpecName field.
                            type: string
                          gmsaCredentialSpecName:
                            description: GMSACredentialSpecName is the name of the GMSA credential spec to use.
                            type: string
                          hostProcess:
                            description: >-
                              HostProcess determines if a container should be run as a 'Host Process'
                              container. All of a Pod's containers must have the same effective HostProcess value (it
                              is not allowed to have a mix of HostProcess containers and non-HostProcess
                              containers). In addition, if HostProcess is true then HostNetwork must also be set to
                              true.
                            type: boolean
                          runAsUserName:
                            description: >-
                              The UserName in Windows to run the entrypoint of the container process.
                              Defaults to the user specified in image metadata if unspecified. May also be set in
                              PodSecurityContext. If set in both SecurityContext and PodSecurityContext, the value
                              specified in SecurityContext takes precedence.
                            type: string
                        type: object
                    type: object
                  serviceAccountName:
                    description: >-
                      Name of a `ServiceAccount`, for example for access to a bucket. Its token is
                      not mounted.
                    nullable: true
                    type: string
                  sidecars:
                    description: Extra containers that run beside the server, as in a Pod.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
                  tolerations:
                    description: Node taints that the Pods tolerate.
                    items:
                      description: >-
                        The pod this Toleration is attached to tolerates any taint that matches the
                        triple <key,value,effect> using the matching operator <operator>.
                      properties:
                        effect:
                          description: >-
                            Effect indicates the taint effect to match. Empty means match all taint
                            effects. When specified, allowed values are NoSchedule, PreferNoSchedule and NoExecute.
                          type: string
                        key:
                          description: >-
                            Key is the taint key that the toleration applies to. Empty means match all
                            taint keys. If the key is empty, operator must be Exists; this combination means to
                            match all values and all keys.
                          type: string
                        operator:
                          description: >-
                            Operator represents a key's relationship to the value. Valid operators are
                            Exists and Equal. Defaults to Equal. Exists is equivalent to wildcard for value, so
                            that a pod can tolerate all taints of a particular category.
                          type: string
                        tolerationSeconds:
                          description: >-
                            TolerationSeconds represents the period of time the toleration (which must be
                            of effect NoExecute, otherwise this field is ignored) tolerates the taint. By
                            default, it is not set, which means tolerate the taint forever (do not evict). Zero
                            and negative values will be treated as 0 (evict immediately) by the system.
                          format: int64
                          type: integer
                        value:
                          description: >-
                            Value is the taint value the toleration matches to. If the operator is Exists,
                            the value should be empty, otherwise just a regular string.
                          type: string
                      type: object
                    type: array
                  topologySpreadConstraints:
                    description: Defaults to a best-effort spread over zones and nodes.
                    items:
                      description: >-
                        TopologySpreadConstraint specifies how to spread matching pods among the given
                        topology.
                      properties:
                        labelSelector:
                          description: >-
                            LabelSelector is used to find matching pods. Pods that match this label
                            selector are counted to determine the number of pods in their corresponding topology
                            domain.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                        matchLabelKeys:
                          description: |-
                            MatchLabelKeys is a set of pod label keys to select the pods over which spreading will be calculated. The keys are used to lookup values from the incoming pod labels, those key-value labels are ANDed with labelSelector to select the group of existing pods over which spreading will be calculated for the incoming pod. The same key is forbidden to exist in both MatchLabelKeys and LabelSelector. MatchLabelKeys cannot be set when LabelSelector isn't set. Keys that don't exist in the incoming pod labels will be ignored. A null or empty list means only match against labelSelector.

                            This is a beta field and requires the MatchLabelKeysInPodTopologySpread feature gate to be enabled (enabled by default).
                          items:
                            type: string
                          type: array
                        maxSkew:
                          description: "MaxSkew describes the degree to which pods may be unevenly distributed. When `whenUnsatisfiable=DoNotSchedule`, it is the maximum permitted difference between the number of matching pods in the target topology and the global minimum. The global minimum is the minimum number of matching pods in an eligible domain or zero if the number of eligible domains is less than MinDomains. For example, in a 3-zone cluster, MaxSkew is set to 1, and pods with the same labelSelector spread as 2/2/1: In this case, the global minimum is 1. | zone1 | zone2 | zone3 | |  P P  |  P P  |   P   | - if MaxSkew is 1, incoming pod can only be scheduled to zone3 to become 2/2/2; scheduling it onto zone1(zone2) would make the ActualSkew(3-1) on zone1(zone2) violate MaxSkew(1). - if MaxSkew is 2, incoming pod can be scheduled onto any zone. When `whenUnsatisfiable=ScheduleAnyway`, it is used to give higher precedence to topologies that satisfy it. It's a required field. Default value is 1 and 0 is not allowed."
                          format: int32
                          type: integer
                        minDomains:
                          description: |-
                            MinDomains indicates a minimum number of eligible domains. When the number of eligible domains with matching topology keys is less than minDomains, Pod Topology Spread treats "global minimum" as 0, and then the calculation of Skew is performed. And when the number of eligible domains with matching topology keys equals or greater than minDomains, this value has no effect on scheduling. As a result, when the number of eligible domains is less than minDomains, scheduler won't schedule more than maxSkew Pods to those domains. If value is nil, the constraint behaves as if MinDomains is equal to 1. Valid values are integers greater than 0. When value is not nil, WhenUnsatisfiable must be DoNotSchedule.

                            For example, in a 3-zone cluster, MaxSkew is set to 2, MinDomains is set to 5 and pods with the same labelSelector spread as 2/2/2: | zone1 | zone2 | zone3 | |  P P  |  P P  |  P P  | The number of domains is less than 5(MinDomains), so "global minimum" is treated as 0. In this situation, new pod with the same labelSelector cannot be scheduled, because computed skew will be 3(3 - 0) if new Pod is scheduled to any of the three zones, it will violate MaxSkew.
                          format: int32
                          type: integer
                        nodeAffinityPolicy:
                          description: |-
                            NodeAffinityPolicy indicates how we will treat Pod's nodeAffinity/nodeSelector when calculating pod topology spread skew. Options are: - Honor: only nodes matching nodeAffinity/nodeSelector are included in the calculations. - Ignore: nodeAffinity/nodeSelector are ignored. All nodes are included in the calculations.

                            If this value is nil, the behavior is equivalent to the Honor policy.
                          type: string
                        nodeTaintsPolicy:
                          description: |-
                            NodeTaintsPolicy indicates how we will treat node taints when calculating pod topology spread skew. Options are: - Honor: nodes without taints, along with tainted nodes for which the incoming pod has a toleration, are included. - Ignore: node taints are ignored. All nodes are included.

                            If this value is nil, the behavior is equivalent to the Ignore policy.
                          type: string
                        topologyKey:
                          description: >-
                            TopologyKey is the key of node labels. Nodes that have a label with this key
                            and identical values are considered to be in the same topology. We consider each
                            <key, value> as a "bucket", and try to put balanced number of pods into each
                            bucket. We define a domain as a particular instance of a topology. Also, we define an
                            eligible domain as a domain whose nodes meet the requirements of
                            nodeAffinityPolicy and nodeTaintsPolicy. e.g. If TopologyKey is "kubernetes.io/hostname", each
                            Node is a domain of that topology. And, if TopologyKey is
                            "topology.kubernetes.io/zone", each zone is a domain of that topology. It's a required field.
                          type: string
                        whenUnsatisfiable:
                          description: |-
                            WhenUnsatisfiable indicates how to deal with a pod if it doesn't satisfy the spread constraint. - DoNotSchedule (default) tells the scheduler not to schedule it. - ScheduleAnyway tells the scheduler to schedule the pod in any location,
                              but giving higher precedence to topologies that would help reduce the
                              skew.
                            A constraint is considered "Unsatisfiable" for an incoming pod if and only if every possible node assignment for that pod would violate "MaxSkew" on some topology. For example, in a 3-zone cluster, MaxSkew is set to 1, and pods with the same labelSelector spread as 3/1/1: | zone1 | zone2 | zone3 | | P P P |   P   |   P   | If WhenUnsatisfiable is set to DoNotSchedule, incoming pod can only be scheduled to zone2(zone3) to become 3/2/1(3/1/2) as ActualSkew(2-1) on zone2(zone3) satisfies MaxSkew(1). In other words, the cluster can still be imbalanced, but scheduler won't make it *more* imbalanced. It's a required field.
                          type: string
                      required:
                      - maxSkew
                      - topologyKey
                      - whenUnsatisfiable
                      type: object
                    nullable: true
                    type: array
                  volumeMounts:
                    description: Extra volume mounts for the server container.
                    items:
                      description: VolumeMount describes a mounting of a Volume within a container.
                      properties:
                        mountPath:
                          description: >-
                            Path within the container at which the volume should be mounted.  Must not
                            contain ':'.
                          type: string
                        mountPropagation:
                          description: >-
                            mountPropagation determines how mounts are propagated from the host to
                            container and the other way around. When not set, MountPropagationNone is used. This
                            field is beta in 1.10. When RecursiveReadOnly is set to IfPossible or to Enabled,
                            MountPropagation must be None or unspecified (which defaults to None).
                          type: string
                        name:
                          description: This must match the Name of a Volume.
                          type: string
                        readOnly:
                          description: >-
                            Mounted read-only if true, read-write otherwise (false or unspecified).
                            Defaults to false.
                          type: boolean
                        recursiveReadOnly:
                          description: |-
                            RecursiveReadOnly specifies whether read-only mounts should be handled recursively.

                            If ReadOnly is false, this field has no meaning and must be unspecified.

                            If ReadOnly is true, and this field is set to Disabled, the mount is not made recursively read-only.  If this field is set to IfPossible, the mount is made recursively read-only, if it is supported by the container runtime.  If this field is set to Enabled, the mount is made recursively read-only if it is supported by the container runtime, otherwise the pod will not be started and an error will be generated to indicate the reason.

                            If this field is set to IfPossible or Enabled, MountPropagation must be set to None (or be unspecified, which defaults to None).

                            If this field is not specified, it is treated as an equivalent of Disabled.
                          type: string
                        subPath:
                          description: >-
                            Path within the volume from which the container's volume should be mounted.
                            Defaults to "" (volume's root).
                          type: string
                        subPathExpr:
                          description: >-
                            Expanded path within the volume from which the container's volume should be
                            mounted. Behaves similarly to SubPath but environment variable references
                            $(VAR_NAME) are expanded using the container's environment. Defaults to "" (volume's root).
                            SubPathExpr and SubPath are mutually exclusive.
                          type: string
                      required:
                      - mountPath
                      - name
                      type: object
                    type: array
                  volumes:
                    description: Extra volumes, as in a Pod. The names `data` and `certificates` are taken.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
                type: object
                x-kubernetes-validations:
                - fieldPath: .env
                  message: >-
                    ETCD_ and CONCLAVE_ variables set server flags; use server.extraArgs instead,
                    or a secretKeyRef for a flag that extraArgs allows
                  rule: "!has(self.env) || self.env.all(e, !e.name.matches('^(ETCD|CONCLAVE)_') || (has(e.valueFrom) && has(e.valueFrom.secretKeyRef) && !e.name.matches('^(ETCD|CONCLAVE)_(NAME|(DATA|WAL)_DIR|CONFIG_FILE|JOIN|RESUME|FORCE.*|EXPECT_.*|DISCOVERY.*|PROXY|LISTEN_DNS|INITIAL_CLUSTER.*|[A-Z_]*_URLS|(PEER_)?AUTO_TLS|(PEER_)?(CLIENT_)?(CERT|KEY|TRUSTED_CA)_FILE|(PEER_)?CLIENT_CERT_.*|PEER_CERT_.*|PEER_SKIP_.*|PRE_AUTH_USERS)$')))"
              readReplicas:
                description: "Number of read replicas: members that do not vote and serve clients through the Service `NAME-read`."
                format: int32
                maximum: 8.0
                minimum: 0.0
                type: integer
              repair:
                description: How lost members are handled.
                properties:
                  replace:
                    default: true
                    description: >-
                      Replace a lost member with a new one, and move voters that share a node or zone
                      to a free one.
                    type: boolean
                  silentSeconds:
                    default: 300
                    description: Seconds that a member may be unreachable before the operator treats it as lost.
                    format: int32
                    maximum: 86400.0
                    minimum: 120.0
                    type: integer
                type: object
              replicas:
                default: 3
                description: "Number of voting members: 1 for testing, 3 to tolerate one failure, 5 to tolerate two."
                format: int32
                maximum: 9.0
                minimum: 1.0
                type: integer
              rootPasswordSecret:
                description: >-
                  Password of the user `root`. The Secret needs the label `conclave.dev/cluster`,
                  with any value.
                nullable: true
                properties:
                  key:
                    description: Key within the Secret.
                    maxLength: 253
                    pattern: ^[A-Za-z0-9._-]+$
                    type: string
                  name:
                    description: Name of the Secret.
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - key
                - name
                type: object
              server:
                description: Server settings. Unset fields use the server's defaults.
                properties:
                  autoCompaction:
                    description: |-
                      History to keep during automatic compaction: a duration such as `1h`, or a number of revisions. `0` keeps all.
                      If unset, members compact the oldest history only when the store nears its quota.
                    maxLength: 20
                    nullable: true
                    pattern: ^([0-9]+(h|m))+$|^[0-9]+$
                    type: string
                  electionMs:
                    description: Raft election timeout in milliseconds.
                    format: int32
                    maximum: 50000.0
                    minimum: 50.0
                    nullable: true
                    type: integer
                  extraArgs:
                    description: Extra server flags, each written as `--name` or `--name=value`.
                    items:
                      maxLength: 1024
                      pattern: ^--[a-z][a-z0-9-]*(=.*)?$
                      type: string
                    maxItems: 64
                    type: array
                  heartbeatMs:
                    description: Raft heartbeat interval in milliseconds.
                    format: int32
                    maximum: 10000.0
                    minimum: 10.0
                    nullable: true
                    type: integer
                  logLevel:
                    description: "Log level: `debug`, `info`, `warn` or `error`."
                    nullable: true
                    pattern: ^(debug|info|warn|error)$
                    type: string
                  maxRequestBytes:
                    description: Maximum size of a client request in bytes.
                    format: int32
                    maximum: 16777216.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  quotaBytes:
                    description: >-
                      Size of the store in bytes at which the NOSPACE alarm is raised and writes are
                      rejected.
                    format: int64
                    minimum: 1.0
                    nullable: true
                    type: integer
                type: object
                x-kubernetes-validations:
                - fieldPath: .electionMs
                  message: >-
                    electionMs must be at least five heartbeats, to avoid needless elections; the
                    defaults are 1000 and 100
                  rule: "(has(self.electionMs) ? self.electionMs : 1000) >= 5 * (has(self.heartbeatMs) ? self.heartbeatMs : 100) || (has(self.extraArgs) && self.extraArgs.exists(a, a.startsWith('--election-timeout=')))"
                - fieldPath: .extraArgs
                  message: >-
                    the operator sets the flags for identity, membership, addresses, directories
                    and certificates
                  rule: "!has(self.extraArgs) || self.extraArgs.all(a, !a.matches('^--(name|(data|wal)-dir|config-file|join|resume|force.*|expect-.*|discovery.*|proxy|listen-dns|initial-cluster.*|[a-z-]*-urls|(peer-)?auto-tls|(peer-)?(client-)?(cert|key|trusted-ca)-file|(peer-)?client-cert-.*|peer-cert-.*|peer-skip-.*|pre-auth-users)(=|$)'))"
              service:
                description: The Service that clients connect to.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations for the client Service.
                    type: object
                  ipFamilies:
                    description: "IP families of the client and peer Services, the primary one first: `IPv4`, `IPv6`."
                    items:
                      pattern: ^IPv[46]$
                      type: string
                    maxItems: 2
                    type: array
                  ipFamilyPolicy:
                    description: "IP family policy of the client and peer Services: `SingleStack`, `PreferDualStack` or `RequireDualStack`."
                    nullable: true
                    pattern: ^(SingleStack|PreferDualStack|RequireDualStack)$
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Extra labels for the client Service.
                    type: object
                  loadBalancerSourceRanges:
                    description: >-
                      CIDR ranges that may connect through the load balancer. They do not restrict
                      the Service's node ports.
                    items:
                      type: string
                    type: array
                  type:
                    description: Type of the client Service. Defaults to `ClusterIP`.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                type: object
              storage:
                default:
                  size: 8Gi
                  whenDeleted: Retain
                  whenScaled: Delete
                description: The persistent volume of each member.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations for new claims. Existing claims are not changed.
                    type: object
                  labels:
                    additionalProperties:
                      type: string
                    description: Extra labels for new claims. Existing claims are not changed.
                    type: object
                  size:
                    default: 8Gi
                    description: Size of each disk. A lower value than before is accepted, but shrinks no disk.
                    nullable: true
                    x-kubernetes-int-or-string: true
                  storageClassName:
                    description: Storage class. If unset, the default class is used. Immutable.
                    maxLength: 253
                    nullable: true
                    type: string
                  whenDeleted:
                    default: Retain
                    description: >-
                      Whether to keep the disks when this resource is deleted. A new resource of the
                      same name resumes from kept disks.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  whenScaled:
                    default: Delete
                    description: Whether to keep the disk of a removed member.
                    enum:
                    - Retain
                    - Delete
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .size
                  message: the size must be at least 1Gi; the Raft log alone takes up to 320Mi
                  rule: quantity(string(self.size)).compareTo(quantity('1Gi')) >= 0
                - message: >-
                    the storage class is immutable; to change it, restore a backup into a new
                    cluster
                  rule: >-
                    has(self.storageClassName) == has(oldSelf.storageClassName) &&
                    (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
              tls:
                default:
                  mode: Auto
                description: Certificates for members and clients.
                properties:
                  clientCertificates:
                    description: "`Required` (the default), or `Optional` to let clients log in with only a password. `Optional` needs `auth: Enabled`."
                    enum:
                    - Required
                    - Optional
                    type: string
                  hosts:
                    description: Extra DNS names and IP addresses for the server certificate.
                    items:
                      maxLength: 253
                      pattern: ^[0-9A-Za-z.:*-]+$
                      type: string
                    maxItems: 16
                    type: array
                  mode:
                    default: Auto
                    description: "`Auto` (the operator issues certificates), `Secrets` (you provide them) or `Disabled`. Immutable."
                    enum:
                    - Auto
                    - Secrets
                    - Disabled
                    type: string
                  secrets:
                    description: >-
                      Secrets with `ca.crt`, `tls.crt` and `tls.key`. Their contents may change at
                      any time.
                    nullable: true
                    properties:
                      client:
                        description: >-
                          Secret with the operator's client certificate. It needs the label
                          `conclave.dev/cluster`, with any value.
                        maxLength: 253
                        minLength: 1
                        type: string
                      members:
                        description: Secret with the certificate that members present to peers and clients.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - client
                    - members
                    type: object
                  trustBundle:
                    description: >-
                      The trusted CAs, in place of the `ca.crt` of each Secret. The Secret needs the
                      label `conclave.dev/cluster`, with any value.
                    nullable: true
                    properties:
                      key:
                        description: Key within the Secret.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9._-]+$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - key
                    - name
                    type: object
                type: object
                x-kubernetes-validations:
                - fieldPath: .secrets
                  message: "`secrets` must be set if and only if the mode is Secrets"
                  rule: (self.mode == 'Secrets') == has(self.secrets)
                - fieldPath: .hosts
                  message: "`hosts` requires the mode Auto"
                  rule: self.mode == 'Auto' || !has(self.hosts)
                - fieldPath: .trustBundle
                  message: "`trustBundle` requires the mode Secrets"
                  rule: self.mode == 'Secrets' || !has(self.trustBundle)
                - message: "the TLS mode and Secret names are immutable; if they do not fit the kept claims, delete this resource with `storage.whenDeleted: Retain` and create it again; to turn TLS on or off, restore a backup into a new cluster"
                  rule: >-
                    self.mode == oldSelf.mode && has(self.secrets) == has(oldSelf.secrets) &&
                    (!has(self.secrets) || self.secrets == oldSelf.secrets)
              update:
                description: How Pods are replaced after a change.
                properties:
                  minReadySeconds:
                    default: 10
                    description: >-
                      Seconds that all other members must have been ready before the next one is
                      stopped.
                    format: int32
                    maximum: 3600.0
                    minimum: 0.0
                    type: integer
                  strategy:
                    description: "`Auto` (the default), or `Supervised` to wait until the annotation `conclave.dev/roll-out` equals the generation."
                    enum:
                    - Auto
                    - Supervised
                    type: string
                type: object
              version:
                description: >-
                  Server version, such as 0.8.0. The oldest that the operator runs is 0.7.0. It
                  is also the default image tag.
                maxLength: 14
                pattern: ^[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}$
                type: string
              zookeeper:
                description: The port for ZooKeeper clients.
                properties:
                  allowAnonymous:
                    description: >-
                      Admits clients that have neither a SASL login nor a certificate while
                      authentication is enabled.
                    type: boolean
                  enabled:
                    description: Serves ZooKeeper's protocol on port 2181 of the client Service.
                    type: boolean
                  plaintext:
                    description: Serves it without TLS or client certificates, even if the client port has them.
                    type: boolean
                  saslUsersSecret:
                    description: SASL users, one `user:password` per line.
                    nullable: true
                    properties:
                      key:
                        description: Key within the Secret.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9._-]+$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - key
                    - name
                    type: object
                type: object
            required:
            - version
            type: object
            x-kubernetes-validations:
            - fieldPath: .replicas
              message: "replicas must be odd: an even number tolerates no more failures"
              rule: self.replicas % 2 == 1
            - fieldPath: .version
              message: upgrade or downgrade by one minor version at a time
              rule: >-
                self.version.matches('^0[.][1-6][.]') &&
                oldSelf.version.matches('^0[.][1-6][.]') || self.version.split('.')[0] == oldSelf.version.split('.')[0] &&
                int(self.version.split('.')[1]) - int(oldSelf.version.split('.')[1]) in [-1, 0, 1]
            - fieldPath: .bootstrap
              message: >-
                bootstrap is immutable; to restore a backup, run `kubectl conclave restore`, or
                create this resource again
              rule: "!has(self.bootstrap) || !has(oldSelf.bootstrap) || self.bootstrap == oldSelf.bootstrap"
            - fieldPath: .auth
              message: >-
                authentication requires TLS, because the operator authenticates with a
                certificate
              rule: "!has(self.auth) || self.auth != 'Enabled' || self.tls.mode != 'Disabled'"
            - fieldPath: .auth
              message: "optional client certificates require `auth: Enabled`; otherwise any client could read and write all keys"
              rule: "!has(self.tls.clientCertificates) || self.tls.clientCertificates == 'Required' || (has(self.auth) && self.auth == 'Enabled')"
            - fieldPath: .tls
              message: >-
                --zookeeper-require-auth needs TLS, or any client of port 2379 could read all
                znodes; remove it, or restore a backup into a cluster with TLS
              rule: >-
                self.tls.mode != 'Disabled' || !has(self.zookeeper) ||
                !has(self.zookeeper.enabled) || !self.zookeeper.enabled || !(has(self.server) &&
                has(self.server.extraArgs) && self.server.extraArgs.exists(a, a.matches('^--zookeeper-require-auth=.'))
                || has(self.pod) && has(self.pod.env) && self.pod.env.exists(e, e.name ==
                'CONCLAVE_ZOOKEEPER_REQUIRE_AUTH'))
          status:
            default:
              observedGeneration: -1
            description: Observed state of the cluster.
            nullable: true
            properties:
              authEnabled:
                description: Whether authentication was on when the operator last checked.
                nullable: true
                type: boolean
              authEnabledByOperator:
                description: "Whether `auth: Enabled` turned authentication on. Unset while it is off."
                nullable: true
                type: boolean
              clusterId:
                description: The cluster ID in hexadecimal. Disks and backups carry it.
                nullable: true
                type: string
              conditions:
                description: "`Ready`, `Reconciling` and `Stalled`, and details such as `Available` and `Degraded`."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              leader:
                description: Pod name of the leader.
                nullable: true
                type: string
              observedGeneration:
                description: The generation that this status describes.
                format: int64
                nullable: true
                type: integer
              pendingPasswords:
                description: Changed passwords that wait for Pods to receive their Secret.
                items:
                  description: A changed password that is not in effect yet.
                  properties:
                    dueAt:
                      description: When the new password replaces the old one.
                      format: date-time
                      type: string
                    user:
                      description: Name of the user in the cluster.
                      type: string
                  required:
                  - dueAt
                  - user
                  type: object
                type: array
              preparedBackup:
                description: The data that the running restore operation has put on a new disk.
                nullable: true
                properties:
                  index:
                    description: The Raft index of the data.
                    format: int64
                    type: integer
                  name:
                    description: Name of the full backup or snapshot file.
                    nullable: true
                    type: string
                  revision:
                    description: The revision that the data had in its own cluster.
                    format: int64
                    type: integer
                  time:
                    description: The data has every write up to this time. Unset for a snapshot file.
                    format: date-time
                    nullable: true
                    type: string
                required:
                - index
                - revision
                type: object
              progress:
                description: The operator's internal record. Do not edit it.
                nullable: true
                properties:
                  failedJoin:
                    description: When a new member last failed to join, in Unix seconds.
                    minimum: 0.0
                    nullable: true
                    type: integer
                  form:
                    description: Format version of this record.
                    format: int32
                    type: integer
                  lastRestore:
                    description: The last restore operation that has ended.
                    nullable: true
                    properties:
                      failure:
                        description: Why it was cancelled. Unset if it has succeeded.
                        nullable: true
                        type: string
                      request:
                        description: UID of the operation.
                        type: string
                    required:
                    - request
                    type: object
                  lostVoter:
                    description: Number of a lost member that stays stopped while it is replaced.
                    minimum: 0.0
                    nullable: true
                    type: integer
                  nextSerial:
                    description: Number of the next new member.
                    minimum: 0.0
                    type: integer
                  recovered:
                    description: UID of the last completed recovery operation.
                    nullable: true
                    type: string
                  rollout:
                    description: The rollout in progress.
                    nullable: true
                    properties:
                      members:
                        description: Numbers of the members that get the new settings.
                        items:
                          minimum: 0.0
                          type: integer
                        type: array
                      resources:
                        description: Hash of the new resources.
                        type: string
                      template:
                        description: Hash of the new Pod settings, without their resources.
                        type: string
                    required:
                    - members
                    - resources
                    - template
                    type: object
                  stage:
                    description: Lifecycle stage. Unset until the cluster is bootstrapped or adopted.
                    nullable: true
                    oneOf:
                    - required:
                      - founding
                    - required:
                      - recovering
                    - required:
                      - restoring
                    - required:
                      - running
                    properties:
                      founding:
                        description: The cluster is being bootstrapped.
                        properties:
                          seed:
                            description: Number of the first member.
                            minimum: 0.0
                            type: integer
                        required:
                        - seed
                        type: object
                      recovering:
                        description: A lost quorum is being recovered.
                        properties:
                          lost:
                            description: ID of the lost cluster.
                            type: string
                          remade:
                            description: Whether the survivor's data has been converted.
                            type: boolean
                          request:
                            description: UID of the recovery operation.
                            type: string
                          survivor:
                            description: Number of the surviving member.
                            minimum: 0.0
                            type: integer
                        required:
                        - lost
                        - remade
                        - request
                        - survivor
                        type: object
                      restoring:
                        description: A backup is replacing the cluster's data.
                        properties:
                          interrupted:
                            description: Whether the restore has interrupted other work.
                            type: boolean
                          old:
                            description: ID of the cluster that is replaced.
                            type: string
                          phase:
                            description: How far the restore has come.
                            enum:
                            - Preparing
                            - Prepared
                            - Stopping
                            - Waiting
                            - Starting
                            - Cancelling
                            type: string
                          request:
                            description: UID of the restore operation.
                            type: string
                          seed:
                            description: Number of the first new member.
                            minimum: 0.0
                            type: integer
                          since:
                            description: When the phase began, in Unix seconds.
                            minimum: 0.0
                            type: integer
                          wait:
                            description: Seconds between the last old member and the first new one.
                            minimum: 0.0
                            type: integer
                        required:
                        - interrupted
                        - old
                        - phase
                        - request
                        - seed
                        - since
                        - wait
                        type: object
                      running:
                        description: The cluster exists.
                        properties:
                          cluster:
                            description: The cluster ID.
                            type: string
                          operation:
                            description: The membership change or restart in progress.
                            nullable: true
                            properties:
                              kind:
                                description: The kind of change.
                                oneOf:
                                - required:
                                  - add
                                - required:
                                  - remove
                                - required:
                                  - restart
                                - required:
                                  - quiet
                                properties:
                                  add:
                                    description: A voter is being added.
                                    properties:
                                      insteadOf:
                                        description: ID of the member that it replaces.
                                        nullable: true
                                        type: string
                                      serial:
                                        description: Number of the new member.
                                        minimum: 0.0
                                        type: integer
                                    required:
                                    - serial
                                    type: object
                                  quiet:
                                    description: Requests of an abandoned change may still arrive.
                                    type: object
                                  remove:
                                    description: A member is being removed.
                                    properties:
                                      member:
                                        description: The member ID.
                                        type: string
                                    required:
                                    - member
                                    type: object
                                  restart:
                                    description: A Pod is being replaced.
                                    properties:
                                      pod:
                                        description: UID of the old Pod.
                                        type: string
                                      serial:
                                        description: Number of the member.
                                        minimum: 0.0
                                        type: integer
                                      version:
                                        description: Resource version of the old Pod.
                                        type: string
                                    required:
                                    - pod
                                    - serial
                                    - version
                                    type: object
                                type: object
                              since:
                                description: Start time in Unix seconds.
                                minimum: 0.0
                                type: integer
                            required:
                            - kind
                            - since
                            type: object
                        required:
                        - cluster
                        type: object
                    type: object
                  suspected:
                    description: When an unreachable member was last replaced, in Unix seconds.
                    minimum: 0.0
                    nullable: true
                    type: integer
                required:
                - form
                - nextSerial
                type: object
              readReplicas:
                description: Number of reachable read replicas. Unset if there is none.
                format: int32
                nullable: true
                type: integer
              ready:
                description: Voting members that serve clients, and desired members, such as `3/3`.
                nullable: true
                type: string
              replacedAt:
                description: >-
                  When a restore operation or a quorum recovery last replaced the cluster. Older
                  backups are of another cluster ID.
                format: date-time
                nullable: true
                type: string
              replicas:
                description: Number of voting members.
                format: int32
                nullable: true
                type: integer
              restoreMissed:
                description: >-
                  Whether the skipped `bootstrap` asks for other data than the cluster has. While
                  this is true, no backup starts.
                nullable: true
                type: boolean
              restoreSkipped:
                description: >-
                  Whether `bootstrap` had no effect, because the cluster already had data. That
                  field can then be removed.
                type: boolean
              restored:
                description: >-
                  Whether the cluster was restored from `bootstrap`. That field then has no
                  further effect, and can be removed.
                type: boolean
              restoredBackup:
                description: The data that `bootstrap` or the last restore operation has restored.
                nullable: true
                properties:
                  index:
                    description: The Raft index of the data.
                    format: int64
                    type: integer
                  name:
                    description: Name of the full backup or snapshot file.
                    nullable: true
                    type: string
                  revision:
                    description: The revision that the data had in its own cluster.
                    format: int64
                    type: integer
                  time:
                    description: The data has every write up to this time. Unset for a snapshot file.
                    format: date-time
                    nullable: true
                    type: string
                required:
                - index
                - revision
                type: object
              restoredFrom:
                description: Hash of the `bootstrap` that was restored.
                nullable: true
                type: string
              selector:
                description: Label selector for the member Pods.
                nullable: true
                type: string
              summary:
                description: Short description of the state.
                nullable: true
                type: string
              workingTemplate:
                description: >-
                  The last Pod settings with which all voters were ready. Recreated Pods get them
                  until a rollout updates their member.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              zookeeperConnect:
                description: >-
                  Connect string for ZooKeeper clients. Its addresses stay valid when members are
                  replaced.
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: ConclaveCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            the name must have at most 40 characters, because Pod and Service names are
            derived from it
          rule: self.metadata.name.size() <= 40
        - message: >-
            the name must not end in -peers, which could collide with another cluster's
            service
          rule: "!self.metadata.name.endsWith('-peers')"
        - message: >-
            bootstrap is immutable, but can be removed once the restore is complete; to
            restore a backup, run `kubectl conclave restore`
          rule: "has(self.spec.bootstrap) == has(oldSelf.spec.bootstrap) || (has(oldSelf.status) && has(oldSelf.status.progress) ? has(oldSelf.status.restored) || has(oldSelf.status.restoreSkipped) : !has(self.spec.bootstrap))"
        - message: >-
            the name must start with a letter and contain no dots, because it names a
            Service
          optionalOldSelf: true
          rule: oldSelf.hasValue() || self.metadata.name.matches('^[a-z][-a-z0-9]*$')
        - message: >-
            without TLS, anyone who reaches this Service could read and write all keys; use
            TLS, the type ClusterIP, or a LoadBalancer with service.loadBalancerSourceRanges
          optionalOldSelf: true
          rule: >-
            self.spec.tls.mode != 'Disabled' || !(has(self.spec.service) &&
            has(self.spec.service.type) && self.spec.service.type == 'LoadBalancer' &&
            (!has(self.spec.service.loadBalancerSourceRanges) || self.spec.service.loadBalancerSourceRanges.size()
            == 0) || has(self.spec.service) && has(self.spec.service.type) &&
            self.spec.service.type == 'NodePort') || oldSelf.hasValue() &&
            (has(oldSelf.value().spec.service) && has(oldSelf.value().spec.service.type) && oldSelf.value().spec.service.type
            == 'LoadBalancer' &&
            (!has(oldSelf.value().spec.service.loadBalancerSourceRanges) || oldSelf.value().spec.service.loadBalancerSourceRanges.size() == 0) ||
            has(oldSelf.value().spec.service) && has(oldSelf.value().spec.service.type) &&
            oldSelf.value().spec.service.type == 'NodePort' && has(self.spec.service) &&
            has(self.spec.service.type) && self.spec.service.type == 'NodePort')
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: conclaveoperations.conclave.dev
spec:
  group: conclave.dev
  names:
    categories:
    - conclave
    kind: ConclaveOperation
    plural: conclaveoperations
    singular: conclaveoperation
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .status.message
      name: Message
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A task that runs once on a cluster.
        properties:
          spec:
            description: A task that runs once on a cluster. Create a new operation to repeat it.
            properties:
              cluster:
                description: Name of a `ConclaveCluster` in this namespace.
                maxLength: 40
                minLength: 1
                type: string
              task:
                description: The task to run. Set exactly one of its fields.
                oneOf:
                - required:
                  - recoverQuorum
                - required:
                  - restore
                - required:
                  - moveLeader
                - required:
                  - restart
                - required:
                  - replace
                - required:
                  - compact
                - required:
                  - rotateAuthority
                properties:
                  compact:
                    description: Discards old revisions. Current values are kept.
                    properties:
                      revision:
                        description: >-
                          Oldest revision to keep. Defaults to the current revision when the operation
                          starts.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                    type: object
                  moveLeader:
                    description: Transfers leadership to a member.
                    properties:
                      to:
                        description: Pod name of the new leader, such as `orders-2`.
                        maxLength: 63
                        minLength: 1
                        type: string
                    required:
                    - to
                    type: object
                  recoverQuorum:
                    description: >-
                      Rebuilds the cluster from one member after a majority was lost permanently.
                      Writes that it lacks are lost.
                    properties:
                      acceptDataLoss:
                        description: Must be true, to confirm that acknowledged writes may be lost.
                        type: boolean
                      survivor:
                        description: Pod name of the member whose data is kept, such as `orders-2`.
                        maxLength: 63
                        minLength: 1
                        type: string
                    required:
                    - acceptDataLoss
                    - survivor
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .acceptDataLoss
                      message: "writes that reached only the lost members will be lost; confirm with `acceptDataLoss: true`"
                      rule: self.acceptDataLoss
                  replace:
                    description: Replaces a member with a new one on a new disk.
                    properties:
                      member:
                        description: Pod name of the member, such as `orders-2`.
                        maxLength: 63
                        minLength: 1
                        type: string
                    required:
                    - member
                    type: object
                  restart:
                    description: Recreates Pods on their disks, one at a time and the leader last.
                    properties:
                      member:
                        description: Pod name of the member, such as `orders-2`. If unset, all members restart.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                  restore:
                    description: >-
                      Replaces the cluster's data with a backup, on new members. The old disks are
                      kept.
                    properties:
                      allowIncomplete:
                        description: >-
                          Proceeds even if newer data is unusable, or another history of the cluster
                          might be the one that you want.
                        type: boolean
                      backup:
                        description: Name of the stored backup. Defaults to the newest valid one.
                        maxLength: 63
                        nullable: true
                        pattern: ^conclave-[0-9]{8}T[0-9]{6}Z-[0-9]{19}-[0-9a-f]{16}$
                        type: string
                      bumpRevision:
                        description: >-
                          Raises the backup's revision by this amount. Needed only if the operation is
                          rejected with a message that asks for it.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                      clusterId:
                        description: >-
                          ID of the cluster to restore, from its `status.clusterId`. Needed if the
                          location holds backups of more than one cluster.
                        maxLength: 16
                        nullable: true
                        pattern: ^[0-9a-f]{1,16}$
                        type: string
                      needsApproval:
                        description: "Once `status.restore` shows the data, waits up to an hour for the annotation `conclave.dev/approved: \"true\"`."
                        type: boolean
                      notAfter:
                        description: >-
                          The latest time at which the restore may begin, so that a recreated operation
                          cannot run days later.
                        format: date-time
                        type: string
                      orEarlier:
                        description: Restores the last stored state before `toTime` if no increments reach that time.
                        type: boolean
                      place:
                        description: "A backup location: a bucket, or a volume in this namespace."
                        properties:
                          authority:
                            description: >-
                              Key in the `credentials` Secret that holds the object store's CA certificates
                              (PEM).
                            maxLength: 253
                            nullable: true
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          claim:
                            description: Name of a `PersistentVolumeClaim`.
                            maxLength: 253
                            minLength: 1
                            nullable: true
                            type: string
                          credentials:
                            description: >-
                              Name of a Secret. Each key becomes an environment variable, such as
                              `AWS_ACCESS_KEY_ID`, and a file in `/run/credentials`.
                            maxLength: 253
                            minLength: 1
                            nullable: true
                            type: string
                          encryptionKeySecret:
                            description: >-
                              Encryption keys, one per line, each 32 random bytes in base64. The first key
                              encrypts; any of them decrypts.
                            nullable: true
                            properties:
                              key:
                                description: Key within the Secret.
                                maxLength: 253
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - key
                            - name
                            type: object
                          endpoint:
                            description: URL of a self-hosted object store, such as `https://minio.shop.svc:9000`.
                            maxLength: 500
                            nullable: true
                            pattern: ^https?://[A-Za-z0-9._:/\[\]-]+$
                            type: string
                          url:
                            description: "Bucket URL: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`."
                            maxLength: 500
                            nullable: true
                            pattern: ^(s3|gs|az)://[A-Za-z0-9._/-]+$
                            type: string
                        type: object
                        x-kubernetes-validations:
                        - message: set exactly one of `url` and `claim`
                          rule: has(self.url) != has(self.claim)
                        - fieldPath: .endpoint
                          message: "`endpoint` requires `url`"
                          rule: "!has(self.endpoint) || has(self.url)"
                        - fieldPath: .authority
                          message: "`authority` requires `credentials`, because it names a key of the Secret"
                          rule: "!has(self.authority) || has(self.credentials)"
                      replaces:
                        description: >-
                          The cluster's current `status.clusterId`. A restore changes it, so a copy of
                          this operation is rejected afterwards.
                        maxLength: 16
                        pattern: ^[0-9a-f]{1,16}$
                        type: string
                      snapshot:
                        description: >-
                          Name of a file from `etcdctl snapshot save` in this location, to restore
                          instead of a backup.
                        maxLength: 500
                        nullable: true
                        pattern: ^[A-Za-z0-9_][A-Za-z0-9._:+=-]*$
                        type: string
                      toEnd:
                        description: Restores `backup` and all increments that follow it.
                        type: boolean
                      toIndex:
                        description: >-
                          Restores exactly the writes up to this Raft index. Unlike a revision, it also
                          counts ZooKeeper writes. Needs a continuous backup.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                      toRevision:
                        description: Restores exactly the writes up to this revision. Needs a continuous backup.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                      toTime:
                        description: >-
                          Restores exactly the writes up to this RFC 3339 time, such as
                          `2026-12-24T17:29:59Z`. Needs a continuous backup.
                        maxLength: 40
                        nullable: true
                        pattern: ^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:]{8}(\.[0-9]+)?(Z|[+-][0-9:]{5})$
                        type: string
                      waitSeconds:
                        description: |-
                          Least number of seconds between the last old member and the first new one. The operator raises it to the longest TTL
                          of a lock's holder. Required if the cluster has no leader to tell that.
                        format: int32
                        minimum: 0.0
                        nullable: true
                        type: integer
                    required:
                    - notAfter
                    - place
                    - replaces
                    type: object
                    x-kubernetes-validations:
                    - message: set at most one of `toRevision`, `toTime`, `toIndex` and `toEnd`
                      rule: "[has(self.toRevision), has(self.toTime), has(self.toIndex), has(self.toEnd) && self.toEnd].filter(x, x).size() <= 1"
                    - message: "`toEnd` requires `backup`"
                      rule: "!has(self.toEnd) || !self.toEnd || has(self.backup)"
                    - message: "`snapshot` cannot be combined with `backup`, `clusterId`, `toRevision`, `toTime` or `toIndex`"
                      rule: "!has(self.snapshot) || !(has(self.backup) || has(self.clusterId) || has(self.toRevision) || has(self.toTime) || has(self.toIndex))"
                  rotateAuthority:
                    description: Replaces the operator's CA and reissues all certificates.
                    properties:
                      clientSeconds:
                        default: 3600
                        description: >-
                          Seconds for which client certificates from the old CA remain valid. Allow two
                          minutes for mounted Secrets to update.
                        format: int32
                        maximum: 2592000.0
                        minimum: 0.0
                        type: integer
                    type: object
                type: object
              ttlSecondsAfterFinished:
                description: Seconds after which a finished operation is deleted. If unset, it is kept.
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
            required:
            - cluster
            - task
            type: object
            x-kubernetes-validations:
            - message: an operation is immutable; create a new one
              rule: self == oldSelf
          status:
            default:
              observedGeneration: -1
              phase: Pending
            description: Observed state of the operation.
            nullable: true
            properties:
              conditions:
                description: "`Ready`, `Reconciling` and `Stalled`, derived from the phase."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              finishedAt:
                description: When the operation succeeded or was rejected.
                format: date-time
                nullable: true
                type: string
              message:
                description: Details of the current phase.
                type: string
              observedGeneration:
                description: The generation that this status describes.
                format: int64
                nullable: true
                type: integer
              phase:
                description: "`Pending`, `Running`, `Succeeded` or `Rejected`."
                enum:
                - Running
                - Succeeded
                - Pending
                - Rejected
                type: string
              restore:
                description: A restore whose data is ready on a new disk.
                nullable: true
                properties:
                  backup:
                    description: The stored data that was restored.
                    properties:
                      index:
                        description: The Raft index of the data.
                        format: int64
                        type: integer
                      name:
                        description: Name of the full backup or snapshot file.
                        nullable: true
                        type: string
                      revision:
                        description: The revision that the data had in its own cluster.
                        format: int64
                        type: integer
                      time:
                        description: The data has every write up to this time. Unset for a snapshot file.
                        format: date-time
                        nullable: true
                        type: string
                    required:
                    - index
                    - revision
                    type: object
                  waitSeconds:
                    description: Seconds between the last old member and the first new one.
                    format: int64
                    type: integer
                required:
                - backup
                - waitSeconds
                type: object
              revision:
                description: Target revision of a compaction, fixed when it starts.
                format: int64
                nullable: true
                type: integer
            required:
            - phase
            type: object
        required:
        - spec
        title: ConclaveOperation
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: conclavebackups.conclave.dev
spec:
  group: conclave.dev
  names:
    categories:
    - conclave
    kind: ConclaveBackup
    plural: conclavebackups
    singular: conclavebackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .status.revision
      name: Revision
      type: integer
    - jsonPath: .status.bytes
      name: Bytes
      type: integer
    - jsonPath: .status.name
      name: Stored as
      type: string
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A single backup of a cluster.
        properties:
          spec:
            description: >-
              A single backup of a cluster. Deleting this resource does not delete the stored
              backup.
            properties:
              cluster:
                description: Name of a `ConclaveCluster` in this namespace.
                maxLength: 40
                minLength: 1
                type: string
              keep:
                description: >-
                  Retention for the cluster's older backups in this location. If unset, all are
                  kept.
                nullable: true
                properties:
                  days:
                    description: Keep backups younger than this many days.
                    format: int32
                    maximum: 100000.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  last:
                    description: Keep this many of the newest backups.
                    format: int32
                    maximum: 100000.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: set `last`, `days` or both
                  rule: has(self.last) || has(self.days)
              place:
                description: "A backup location: a bucket, or a volume in this namespace."
                properties:
                  authority:
                    description: >-
                      Key in the `credentials` Secret that holds the object store's CA certificates
                      (PEM).
                    maxLength: 253
                    nullable: true
                    pattern: ^[A-Za-z0-9._-]+$
                    type: string
                  claim:
                    description: Name of a `PersistentVolumeClaim`.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  credentials:
                    description: >-
                      Name of a Secret. Each key becomes an environment variable, such as
                      `AWS_ACCESS_KEY_ID`, and a file in `/run/credentials`.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  encryptionKeySecret:
                    description: >-
                      Encryption keys, one per line, each 32 random bytes in base64. The first key
                      encrypts; any of them decrypts.
                    nullable: true
                    properties:
                      key:
                        description: Key within the Secret.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9._-]+$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - key
                    - name
                    type: object
                  endpoint:
                    description: URL of a self-hosted object store, such as `https://minio.shop.svc:9000`.
                    maxLength: 500
                    nullable: true
                    pattern: ^https?://[A-Za-z0-9._:/\[\]-]+$
                    type: string
                  url:
                    description: "Bucket URL: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`."
                    maxLength: 500
                    nullable: true
                    pattern: ^(s3|gs|az)://[A-Za-z0-9._/-]+$
                    type: string
                type: object
                x-kubernetes-validations:
                - message: set exactly one of `url` and `claim`
                  rule: has(self.url) != has(self.claim)
                - fieldPath: .endpoint
                  message: "`endpoint` requires `url`"
                  rule: "!has(self.endpoint) || has(self.url)"
                - fieldPath: .authority
                  message: "`authority` requires `credentials`, because it names a key of the Secret"
                  rule: "!has(self.authority) || has(self.credentials)"
              pod:
                description: >-
                  Overrides for the backup Pod, which otherwise follows the `pod` settings of the
                  cluster.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: Extra annotations.
                    type: object
                  labels:
                    additionalProperties:
                      type: string
                    description: Extra labels.
                    type: object
                  resources:
                    description: CPU and memory. Defaults to small requests and the limits of the members.
                    nullable: true
                    properties:
                      claims:
                        description: |-
                          Claims lists the names of resources, defined in spec.resourceClaims, that are used by this container.

                          This is an alpha field and requires enabling the DynamicResourceAllocation feature gate.

                          This field is immutable. It can only be set for containers.
                        items:
                          description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                          properties:
                            name:
                              description: >-
                                Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                                where this field is used. It makes that resource available inside a container.
                              type: string
                            request:
                              description: >-
                                Request is the name chosen for a request in the referenced claim. If empty,
                                everything from the claim is made available, otherwise only the result of this
                                request.
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                      requests:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                    type: object
                type: object
            required:
            - cluster
            - place
            type: object
            x-kubernetes-validations:
            - message: a backup is immutable; create a new one
              rule: self == oldSelf
          status:
            default:
              observedGeneration: -1
              phase: Pending
            description: Observed state of the backup.
            nullable: true
            properties:
              attempts:
                default: 0
                description: Number of Pods created for this backup.
                format: int32
                minimum: 0.0
                type: integer
              bytes:
                description: Size of the backup in bytes.
                format: int64
                nullable: true
                type: integer
              conditions:
                description: "`Ready`, `Reconciling` and `Stalled`, derived from the phase."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              index:
                description: Raft index of the backup. Every write advances it.
                format: int64
                nullable: true
                type: integer
              keys:
                description: Number of keys in the backup.
                format: int64
                nullable: true
                type: integer
              message:
                default: ""
                description: Details of the current phase.
                type: string
              name:
                description: Name of the stored backup, by which a restore selects it.
                nullable: true
                type: string
              observedGeneration:
                description: The generation that this status describes.
                format: int64
                nullable: true
                type: integer
              phase:
                default: Pending
                description: "`Pending`, `Running`, `Succeeded` or `Failed`."
                enum:
                - Running
                - Succeeded
                - Pending
                - Failed
                type: string
              revision:
                description: Revision of the cluster in the backup.
                format: int64
                nullable: true
                type: integer
              taken:
                description: Start time. The backup contains every write acknowledged before it.
                format: date-time
                nullable: true
                type: string
              znodes:
                description: Number of znodes in the backup.
                format: int64
                nullable: true
                type: integer
            type: object
        required:
        - spec
        title: ConclaveBackup
        type: object
        x-kubernetes-validations:
        - message: the name must have at most 63 characters, because it is used as a label
          rule: self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: conclavebackupschedules.conclave.dev
spec:
  group: conclave.dev
  names:
    categories:
    - conclave
    kind: ConclaveBackupSchedule
    plural: conclavebackupschedules
    singular: conclavebackupschedule
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .spec.schedule
      name: Schedule
      type: string
    - jsonPath: .spec.suspend
      name: Suspended
      type: boolean
    - jsonPath: .status.lastTime
      name: Last
      type: date
    - jsonPath: .status.lastSuccessTime
      name: Stored
      priority: 1
      type: date
    - jsonPath: .status.restorable.fromTime
      name: Restorable from
      priority: 1
      type: string
    - jsonPath: .status.restorable.toTime
      name: Restorable to
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Scheduled or continuous backups of a cluster.
        properties:
          spec:
            description: Backs up a cluster on a schedule or continuously.
            properties:
              cluster:
                description: Name of a `ConclaveCluster` in this namespace.
                maxLength: 40
                minLength: 1
                type: string
              continuous:
                description: >-
                  Backs up continuously instead of on a `schedule`, which allows a restore to any
                  time or revision.
                nullable: true
                properties:
                  fullEverySeconds:
                    description: Seconds between full backups.
                    format: int32
                    maximum: 2592000.0
                    minimum: 60.0
                    type: integer
                  incrementEverySeconds:
                    default: 10
                    description: Seconds between increments. A restore can lose this much of the newest writes.
                    format: int32
                    maximum: 300.0
                    minimum: 1.0
                    type: integer
                required:
                - fullEverySeconds
                type: object
              historyLimit:
                default: 10
                description: >-
                  Number of finished `ConclaveBackup` resources to keep. Stored backups are not
                  affected.
                format: int32
                maximum: 100.0
                minimum: 1.0
                type: integer
              keep:
                description: >-
                  Retention for the cluster's older backups in this location. If unset, all are
                  kept.
                nullable: true
                properties:
                  days:
                    description: Keep backups younger than this many days.
                    format: int32
                    maximum: 100000.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  last:
                    description: Keep this many of the newest backups.
                    format: int32
                    maximum: 100000.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: set `last`, `days` or both
                  rule: has(self.last) || has(self.days)
              place:
                description: "A backup location: a bucket, or a volume in this namespace."
                properties:
                  authority:
                    description: >-
                      Key in the `credentials` Secret that holds the object store's CA certificates
                      (PEM).
                    maxLength: 253
                    nullable: true
                    pattern: ^[A-Za-z0-9._-]+$
                    type: string
                  claim:
                    description: Name of a `PersistentVolumeClaim`.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  credentials:
                    description: >-
                      Name of a Secret. Each key becomes an environment variable, such as
                      `AWS_ACCESS_KEY_ID`, and a file in `/run/credentials`.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  encryptionKeySecret:
                    description: >-
                      Encryption keys, one per line, each 32 random bytes in base64. The first key
                      encrypts; any of them decrypts.
                    nullable: true
                    properties:
                      key:
                        description: Key within the Secret.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9._-]+$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - key
                    - name
                    type: object
                  endpoint:
                    description: URL of a self-hosted object store, such as `https://minio.shop.svc:9000`.
                    maxLength: 500
                    nullable: true
                    pattern: ^https?://[A-Za-z0-9._:/\[\]-]+$
                    type: string
                  url:
                    description: "Bucket URL: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`."
                    maxLength: 500
                    nullable: true
                    pattern: ^(s3|gs|az)://[A-Za-z0-9._/-]+$
                    type: string
                type: object
                x-kubernetes-validations:
                - message: set exactly one of `url` and `claim`
                  rule: has(self.url) != has(self.claim)
                - fieldPath: .endpoint
                  message: "`endpoint` requires `url`"
                  rule: "!has(self.endpoint) || has(self.url)"
                - fieldPath: .authority
                  message: "`authority` requires `credentials`, because it names a key of the Secret"
                  rule: "!has(self.authority) || has(self.credentials)"
              pod:
                description: >-
                  Overrides for the backup Pod, which otherwise follows the `pod` settings of the
                  cluster.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: Extra annotations.
                    type: object
                  labels:
                    additionalProperties:
                      type: string
                    description: Extra labels.
                    type: object
                  resources:
                    description: CPU and memory. Defaults to small requests and the limits of the members.
                    nullable: true
                    properties:
                      claims:
                        description: |-
                          Claims lists the names of resources, defined in spec.resourceClaims, that are used by this container.

                          This is an alpha field and requires enabling the DynamicResourceAllocation feature gate.

                          This field is immutable. It can only be set for containers.
                        items:
                          description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                          properties:
                            name:
                              description: >-
                                Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                                where this field is used. It makes that resource available inside a container.
                              type: string
                            request:
                              description: >-
                                Request is the name chosen for a request in the referenced claim. If empty,
                                everything from the claim is made available, otherwise only the result of this
                                request.
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                      requests:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                    type: object
                type: object
              schedule:
                description: >-
                  Cron schedule in UTC (minute, hour, day, month, weekday). `0 */6 * * *` runs
                  every six hours.
                maxLength: 100
                pattern: ^[0-9*/,-]+ [0-9*/,-]+ [0-9*/,LW-]+ [0-9A-Za-z*/,-]+ [0-9A-Za-z*/,#-]+$
                type: string
              suspend:
                default: false
                description: Starts no new backups while true.
                type: boolean
            required:
            - cluster
            - place
            type: object
            x-kubernetes-validations:
            - message: set exactly one of `schedule` and `continuous`
              rule: has(self.schedule) != has(self.continuous)
          status:
            default:
              observedGeneration: -1
            description: Observed state of the schedule.
            nullable: true
            properties:
              conditions:
                description: "`Scheduled`, `Ready`, `Reconciling` and `Stalled`."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              lastSuccessTime:
                description: Time of the newest data that this schedule has stored.
                format: date-time
                nullable: true
                type: string
              lastTime:
                description: The last scheduled time for which a backup was created.
                format: date-time
                nullable: true
                type: string
              observedGeneration:
                description: The generation that this status describes.
                format: int64
                nullable: true
                type: integer
              restorable:
                description: >-
                  The unbroken span that a running continuous backup can restore. The location
                  may hold older spans too.
                nullable: true
                properties:
                  fromIndex:
                    description: Raft index of the oldest full backup.
                    format: int64
                    nullable: true
                    type: integer
                  fromRevision:
                    description: Revision of the span's oldest full backup.
                    format: int64
                    type: integer
                  fromTime:
                    description: Time of that backup.
                    format: date-time
                    type: string
                  toIndex:
                    description: The newest stored Raft index. Every write advances it.
                    format: int64
                    nullable: true
                    type: integer
                  toRevision:
                    description: The newest stored revision.
                    format: int64
                    type: integer
                  toTime:
                    description: When that revision was stored.
                    format: date-time
                    type: string
                required:
                - fromRevision
                - fromTime
                - toRevision
                - toTime
                type: object
            type: object
        required:
        - spec
        title: ConclaveBackupSchedule
        type: object
        x-kubernetes-validations:
        - message: >-
            the name must have at most 50 characters, because backup names are derived from
            it
          rule: self.metadata.name.size() <= 50
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: conclaveusers.conclave.dev
spec:
  group: conclave.dev
  names:
    categories:
    - conclave
    kind: ConclaveUser
    plural: conclaveusers
    singular: conclaveuser
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.secret
      name: Secret
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A user of a cluster and its permissions.
        properties:
          spec:
            description: >-
              A user of a cluster. The operator stores its client certificate in a Secret.
              Deleting this resource revokes its permissions.
            properties:
              cluster:
                description: >-
                  Name of a `ConclaveCluster` in this namespace. Permissions are enforced when
                  its `auth` is Enabled.
                maxLength: 40
                minLength: 1
                type: string
              passwordSecret:
                description: >-
                  Password of the user. The Secret needs the label `conclave.dev/cluster`, with
                  any value.
                nullable: true
                properties:
                  key:
                    description: Key within the Secret.
                    maxLength: 253
                    pattern: ^[A-Za-z0-9._-]+$
                    type: string
                  name:
                    description: Name of the Secret.
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - key
                - name
                type: object
              permissions:
                description: >-
                  Everything not listed is denied. Locks and elections need permission for their
                  keys.
                items:
                  description: Access to one key or to all keys with a prefix.
                  properties:
                    access:
                      description: "`Read` (get and watch), `Write` (put and delete) or `ReadWrite`."
                      enum:
                      - ReadWrite
                      - Read
                      - Write
                      type: string
                    key:
                      description: A single key.
                      maxLength: 1024
                      minLength: 1
                      nullable: true
                      type: string
                    prefix:
                      description: All keys with this prefix. The empty prefix matches every key.
                      maxLength: 1024
                      nullable: true
                      type: string
                  required:
                  - access
                  type: object
                  x-kubernetes-validations:
                  - message: "set exactly one of `key` and `prefix`; `prefix: \"\"` matches all keys"
                    rule: has(self.key) != has(self.prefix)
                maxItems: 64
                type: array
              secretNamespaces:
                description: >-
                  Namespaces that get a copy of the user's Secret. Each must agree with the
                  annotation `conclave.dev/accept-from`.
                items:
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 64
                type: array
              serviceAccounts:
                description: >-
                  ServiceAccounts whose tokens log in as this user. Their namespaces get the CA
                  bundle in the ConfigMap `CLUSTER-ca`.
                items:
                  description: A ServiceAccount of this Kubernetes cluster.
                  properties:
                    name:
                      description: Name of the ServiceAccount.
                      maxLength: 253
                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      type: string
                    namespace:
                      description: >-
                        Defaults to the user's namespace. Another one gets the CA bundle only with the
                        annotation `conclave.dev/accept-from`.
                      maxLength: 63
                      nullable: true
                      pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 64
                type: array
              userName:
                description: >-
                  Name of the user in the cluster, and common name of its certificate. Defaults
                  to the name of this resource.
                maxLength: 63
                nullable: true
                pattern: ^[!-~]+$
                type: string
              zookeeper:
                description: >-
                  Whether the user's certificate gives access to the ZooKeeper port. Defaults to
                  true, unless `permissions` lists only `Read`.
                nullable: true
                type: boolean
            required:
            - cluster
            type: object
            x-kubernetes-validations:
            - fieldPath: .cluster
              message: "`cluster` is immutable; create a new user"
              rule: self.cluster == oldSelf.cluster
            - fieldPath: .userName
              message: "`userName` is immutable; create a new user"
              rule: >-
                has(self.userName) == has(oldSelf.userName) && (!has(self.userName) ||
                self.userName == oldSelf.userName)
          status:
            default:
              observedGeneration: -1
            description: Observed state of the user.
            nullable: true
            properties:
              audience:
                description: The audience that the tokens of the user's ServiceAccounts must have.
                nullable: true
                type: string
              conditions:
                default: []
                description: "`Ready` and `Reconciling`."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              observedGeneration:
                description: The generation that this status describes.
                format: int64
                nullable: true
                type: integer
              secret:
                description: Name of the Secret with the user's `tls.crt`, `tls.key` and `ca.crt`.
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: ConclaveUser
        type: object
        x-kubernetes-validations:
        - message: the names root and members are reserved
          rule: "!((has(self.spec.userName) ? self.spec.userName : self.metadata.name) in ['root', 'members'])"
        - message: the name must have at most 63 characters, because it is used in a certificate
          rule: has(self.spec.userName) || self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
