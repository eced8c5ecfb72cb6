// Every API path the dashboard requests. A test checks them against the route table.

const base = (namespace) => `/v1/namespaces/${encodeURIComponent(namespace)}`;

export const paths = {
  cluster: () => "/v1/cluster",
  namespaces: () => "/v1/namespaces",
  placement: (namespace) => `${base(namespace)}/balance/placement`,
  series: (namespace, since) =>
    `${base(namespace)}/balance/series${since ? `?since=${encodeURIComponent(since)}` : ""}`,
  plan: (namespace) => `${base(namespace)}/balance/plan`,
  capacity: (namespace) => `${base(namespace)}/balance/capacity`,
  drains: (namespace) => `${base(namespace)}/drains`,
  parked: (namespace) => `${base(namespace)}/shards?state=parked&limit=500`,
  wakes: (namespace) => `${base(namespace)}/wakes?limit=100`,
  wake: (namespace, key) => `${base(namespace)}/wakes?shard=${encodeURIComponent(key)}`,
  jobs: (namespace) => `${base(namespace)}/jobs`,
  job: (namespace, name) => `${base(namespace)}/jobs/${encodeURIComponent(name)}/shards`,
  events: (namespace, limit) => `${base(namespace)}/events?limit=${limit}`,
  olderEvents: (namespace, limit, id) => `${base(namespace)}/events?limit=${limit}&before=${id}`,
  newEvents: (namespace, cursor, waitS) =>
    `${base(namespace)}/events?limit=500&after=${encodeURIComponent(cursor)}&wait=${waitS}s`,
  executor: (namespace, name) => `${base(namespace)}/executors/${encodeURIComponent(name)}`,
  shard: (namespace, key) =>
    key === "." || key === ".." // fetch removes these from a path
      ? `${base(namespace)}/shards/-?shard=${key}`
      : `${base(namespace)}/shards/${encodeURIComponent(key)}`,
};
