import assert from 'node:assert/strict';
import { BlockList } from 'node:net';
import { test } from 'node:test';
import { contains, prefixOf } from '../page/networks.js';

test('each prefix length agrees with Node.js', () => {
  const families = {
    ipv4: ['192.0.2.129', '192.0.2.128', '192.0.3.1', '10.0.0.1', '0.0.0.0', '255.255.255.255'],
    ipv6: ['2001:db8::1', '2001:db8::', '2001:DB8:0:1:0:0:0:1', '::1', '::', 'fe80::1:2'],
  };
  for (const [family, addresses] of Object.entries(families)) {
    for (let length = 0; length <= (family === 'ipv4' ? 32 : 128); length++) {
      const list = new BlockList();
      list.addSubnet(addresses[0], length, family);
      const network = `${addresses[0]}/${length}`;
      for (const address of addresses)
        assert.equal(contains(network, address), list.check(address, family), `${network} ${address}`);
    }
  }
});

test('an address without a length is only itself, however it is written', () => {
  assert(contains('2001:0db8:0::1', '2001:db8::1'));
  assert(contains('::ffff:192.0.2.1', '192.0.2.1'));
  assert(!contains('192.0.2.1', '192.0.2.10'));
  assert.equal(prefixOf('192.0.2.1'), prefixOf('192.0.2.1/32'));
  assert.notEqual(prefixOf('192.0.2.0/24'), prefixOf('192.0.2.0/25'));
});

test('a network has no address of the other family, and an invalid one has none', () => {
  assert(!contains('::/0', '192.0.2.1'));
  assert(!contains('0.0.0.0/0', '::1'));
  for (const network of ['', 'ann', '192.0.2', '192.0.2.256/0', '10.0.0.0/', '10.0.0.0/x', '192.0.2.1/33'])
    assert(!contains(network, '192.0.2.1'), network);
});
