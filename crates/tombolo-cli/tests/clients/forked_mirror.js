// Forks with a running mirror. Shows the mirror of one process, and leaves the other one idle.
//
//     node forked_mirror.js parent|child PREFIX URL...
//
// Both processes end when the standard input is closed.

const cluster = require('node:cluster');
const { setTimeout: sleep } = require('node:timers/promises');
const { Mirror, showChanges } = require('../../../../examples/mirror.js');

async function main(shown, prefix, ...urls) {
  process.stdin.on('end', () => process.exit()).resume();
  const mirror = new Mirror(prefix, urls);
  while (!mirror.isCurrent()) await sleep(10);
  if (cluster.isPrimary) cluster.fork();
  if (shown === (cluster.isPrimary ? 'parent' : 'child')) showChanges(mirror);
}

main(...process.argv.slice(2));
