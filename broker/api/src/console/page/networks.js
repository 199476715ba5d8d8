// @ts-check
// Decides whether an IP address belongs to a network, by the same rules as a node.

/**
 * False if either is invalid.
 * @param {string} network An address, perhaps with a prefix length, such as `192.0.2.0/24`.
 * @param {string} address
 */
export function contains(network, address) {
  const prefix = prefixOf(network);
  return prefix !== undefined && !!prefixOf(address)?.startsWith(prefix);
}

/**
 * Returns the family and the fixed bits of a network, so that two spellings of it are equal.
 * Undefined if it is invalid.
 * @param {string} network
 */
export function prefixOf(network) {
  const [, base = '', length] = network.match(/^([^/]+)(?:\/(\d+))?$/) ?? [];
  if (Number(length) > (base.includes(':') ? 128 : 32)) return undefined;
  const bits = bitsOf(base);
  return bits ? `${bits.length}:${bits.slice(0, Number(length ?? bits.length))}` : undefined;
}

/**
 * Returns an address in binary digits, or an empty string if it is invalid. An IPv4 address in the
 * form of IPv6 counts as IPv4.
 * @param {string} address
 */
function bitsOf(address) {
  const isIpv6 = address.includes(':');
  // The browser checks the address, and writes it in hexadecimal groups.
  const host = URL.parse(`http://[${isIpv6 ? address : `::ffff:${address}`}]`)?.hostname.slice(1, -1);
  if (!host) return '';
  const [head, tail = []] = host.split('::').map((part) => part.split(':').filter(Boolean));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill('0'), ...tail];
  const bits = groups.map((group) => parseInt(group, 16).toString(2).padStart(16, '0')).join('');
  return bits.replace(/^0{80}1{16}/, '');
}
