# An install without cluster-wide permissions.
namespace: shop
crds: {enabled: false}
rbac: {aggregate: false, nodes: false}
