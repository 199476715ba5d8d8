// The names, types and labels of metrics. Their values depend on the moment.

module.exports = async (run) => {
  const { body } = await run.calls.http('GET', '/metrics', { listener: 'admin' });
  const metrics = {};
  let metric;
  for (const line of body.split('\n')) {
    const [, name, type] = line.match(/^# TYPE (\S+) (\S+)/) ?? [];
    if (name) {
      metric = { type, labels: {} };
      metrics[name] = metric;
    } else if (!line.startsWith('#')) for (const [, label] of line.matchAll(/(\w+)="(?:[^"\\]|\\.)*"/g)) metric.labels[label] = true;
  }
  await run.step('names', async () => ({ metrics }));
};
