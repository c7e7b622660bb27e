<?php
// Programs of PHP. See common.py for what they print, and where they wait.

error_reporting(E_ALL & ~E_DEPRECATED);
$port = (int) $argv[1];
define('HOST', getenv('SERVER'));
$url = 'redis://' . HOST . ":$port";
const ITEMS = 100_000;
$paused = false;

/** Prints a result. After a node was killed, failed calls are repeated until one fails for good. */
function show(string $label, callable $call): void
{
    global $paused;
    $attempts = $paused ? 20 : 1;
    for ($attempt = 0; $attempt < $attempts; $attempt++) {
        try {
            $result = json_encode($call());
            break;
        } catch (Throwable $error) {
            $result = get_class($error) . ': ' . $error->getMessage();
            usleep(100_000);
        }
    }
    if ($attempt === $attempts) {
        $paused = false;
    } elseif ($attempt > 0) {
        echo "REPEATED $attempt\n";
    }
    echo "$label: $result\n";
}

/** Waits until a node was killed. */
function pause(): void
{
    global $paused;
    echo "PAUSE\n";
    fgets(STDIN);
    $paused = true;
}

/** Counts the visits in a session, as one request of a web server does. */
function visit(string $id): int
{
    session_id($id);
    if (!session_start()) {
        throw new RuntimeException('the session does not start');
    }
    $visits = $_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
    session_write_close();
    return $visits;
}

function laravel_redis(int $port): Illuminate\Redis\RedisManager
{
    require_once 'Illuminate/Redis/autoload.php';
    require_once 'Illuminate/Container/autoload.php';
    $server = ['host' => HOST, 'port' => $port, 'database' => 0];
    $options = ['client' => 'phpredis', 'default' => $server, 'options' => []];
    $container = new Illuminate\Container\Container();
    return new Illuminate\Redis\RedisManager($container, 'phpredis', $options);
}

function laravel(int $port): Illuminate\Cache\Repository
{
    require_once 'Illuminate/Cache/autoload.php';
    $redis = laravel_redis($port);
    return new Illuminate\Cache\Repository(new Illuminate\Cache\RedisStore($redis, 'shop:'));
}

/** Symfony takes a broken connection for a miss, and only logs it. This makes the call fail. */
function loud(Psr\Log\LoggerAwareInterface $cache): object
{
    $cache->setLogger(new class extends Psr\Log\AbstractLogger {
        public function log($level, $message, array $context = []): void
        {
            if (isset($context['exception'])) {
                throw $context['exception'];
            }
        }
    });
    return $cache;
}

function messenger(string $url, array $options): object
{
    require_once 'Symfony/Component/Messenger/autoload.php';
    require_once 'Symfony/Component/Messenger/Bridge/Redis/autoload.php';
    $factory = new Symfony\Component\Messenger\Bridge\Redis\Transport\RedisTransportFactory();
    $serializer = new Symfony\Component\Messenger\Transport\Serialization\PhpSerializer();
    return $factory->createTransport($url, $options + ['delete_after_ack' => true], $serializer);
}

$programs = [
    'PHP sessions' => function () use ($port) {
        ini_set('session.use_cookies', '0');
        ini_set('session.cache_limiter', '');
        ini_set('session.save_handler', 'redis');
        ini_set('session.save_path', 'tcp://' . HOST . ":$port");
        ini_set('redis.session.locking_enabled', '1');
        show('visit', fn () => visit('ada'));
        show('visit', fn () => visit('ada'));
        pause();
        show('visit', fn () => visit('ada'));
        show('visit', fn () => visit('ada'));
    },
    'phpredis' => function () use ($port) {
        $redis = new Redis();
        $redis->connect(HOST, $port);
        show('multi', fn () => $redis->multi()->set('a', 1)->incr('a')->exec());
        pause();
        show('get', fn () => $redis->get('a'));
        show('multi', fn () => $redis->multi()->incr('a')->get('a')->exec());
        show('eval', fn () => $redis->eval("return redis.call('GET', KEYS[1])", ['a'], 1));
    },
    'Predis' => function () use ($url) {
        require_once 'Predis/autoload.php';
        $client = new Predis\Client($url);
        show('transaction', fn () => $client->transaction(fn ($it) => $it->incr('a')));
        show('pipeline', fn () => $client->pipeline(fn ($it) => $it->incr('a')));
        pause();
        show('get', fn () => $client->get('a'));
        show('transaction', fn () => $client->transaction(fn ($it) => $it->incr('a')));
    },
    'Laravel cache' => function () use ($port) {
        $cache = laravel($port);
        show('add', fn () => [$cache->add('a', 1, 100), $cache->add('a', 2, 100)]);
        show('putMany', fn () => $cache->putMany(['b' => 2, 'c' => 3], 100));
        $lock = $cache->lock('job', 60);
        show('lock', fn () => $lock->get());
        pause();
        show('many', fn () => $cache->many(['a', 'b', 'none']));
        show('taken', fn () => $cache->lock('job', 60)->get());
        show('release', fn () => $lock->release());
        show('free', fn () => $cache->lock('job', 60)->get());
        show('increment', fn () => $cache->increment('a', 4));
    },
    'Laravel cache tags' => function () use ($port) {
        $cache = laravel($port);
        show('put', fn () => $cache->tags(['people'])->put('ada', 1, 100));
        show('get', fn () => $cache->tags(['people'])->get('ada'));
        pause();
        show('get', fn () => $cache->tags(['people'])->get('ada'));
        show('flush', fn () => $cache->tags(['people'])->flush());
        show('get', fn () => $cache->tags(['people'])->get('ada'));
    },
    'Laravel rate limiter' => function () use ($port) {
        $cache = laravel($port);
        $limiter = new Illuminate\Cache\RateLimiter($cache);
        $attempt = fn () => $limiter->attempt('login', 3, fn () => 'free', 3600);
        show('attempt', $attempt);
        show('attempt', $attempt);
        pause();
        show('attempt', $attempt);
        show('attempt', $attempt);
    },
    'Laravel queue at volume' => function () use ($port) {
        require_once 'Illuminate/Queue/autoload.php';
        // The default of 60 s would make the result depend on the load of the machine.
        ini_set('default_socket_timeout', '600');
        $redis = laravel_redis($port);
        $queue = new Illuminate\Queue\RedisQueue($redis);
        $queue->setContainer(new Illuminate\Container\Container());
        $id = $queue->later(-1, 'SendMail', str_repeat('x', 1000));
        // The other jobs are copies of the first, because a round trip for each would take long.
        [$job] = $redis->zrange('queues:default:delayed', 0, 0);
        foreach (array_chunk(range(2, ITEMS), 1000) as $numbers) {
            $jobs = array_map(fn ($number) => str_replace($id, "job$number", $job), $numbers);
            $redis->zadd('queues:default:delayed', array_fill_keys($jobs, time() - 1));
        }
        show('size', fn () => $queue->size());
        show('pop()', fn () => $queue->pop()?->getName());
        show('ready', fn () => $redis->llen('queues:default'));
        show('delayed', fn () => $redis->zcard('queues:default:delayed'));
        show('clear()', fn () => $queue->clear('default'));
    },
    'Symfony cache' => function () use ($url) {
        require_once 'Symfony/Component/Cache/autoload.php';
        $connect = fn () => Symfony\Component\Cache\Adapter\RedisAdapter::createConnection($url);
        $cache = loud(new Symfony\Component\Cache\Adapter\RedisAdapter($connect()));
        show('get', fn () => $cache->get('page', fn () => 'made'));
        pause();
        show('get', fn () => $cache->get('page', fn () => 'made again'));
        show('delete', fn () => $cache->delete('page'));
        show('clear', fn () => $cache->clear());
        show('get', fn () => $cache->get('page', fn () => 'made again'));
    },
    'Symfony cache tags' => function () use ($url) {
        require_once 'Symfony/Component/Cache/autoload.php';
        $connect = fn () => Symfony\Component\Cache\Adapter\RedisAdapter::createConnection($url);
        $cache = loud(new Symfony\Component\Cache\Adapter\RedisTagAwareAdapter($connect()));
        $page = fn (string $text) => $cache->get('page', function ($item) use ($text) {
            $item->tag(['people']);
            return $text;
        });
        show('get', fn () => $page('made'));
        pause();
        show('get', fn () => $page('made again'));
        show('invalidateTags', fn () => $cache->invalidateTags(['people']));
        show('get', fn () => $page('made again'));
    },
    'Symfony lock' => function () use ($url) {
        require_once 'Symfony/Component/Cache/autoload.php';
        require_once 'Symfony/Component/Lock/autoload.php';
        $client = Symfony\Component\Cache\Adapter\RedisAdapter::createConnection($url);
        $store = new Symfony\Component\Lock\Store\RedisStore($client);
        $locks = new Symfony\Component\Lock\LockFactory($store);
        $lock = $locks->createLock('job', 60, false);
        show('acquire', fn () => $lock->acquire());
        pause();
        show('taken', fn () => $locks->createLock('job', 60, false)->acquire());
        show('release', fn () => $lock->release());
        show('free', fn () => $locks->createLock('job', 60, false)->acquire());
    },
    'Symfony Messenger' => function () use ($url) {
        $ada = messenger($url, ['consumer' => 'ada']);
        // This worker claims at once what another one has left unfinished.
        $bob = messenger($url, ['consumer' => 'bob', 'redeliver_timeout' => 0]);
        $send = fn (string $text, ...$stamps) => (bool) $ada->send(
            new Symfony\Component\Messenger\Envelope((object) ['text' => $text], $stamps));
        $handle = function ($transport, string $end) {
            while (!$envelopes = $transport->get()) {
                usleep(20_000);
            }
            $transport->$end($envelopes[0]);
            return $envelopes[0]->getMessage()->text;
        };
        show('send', fn () => array_map($send, ['one', 'two', 'three']));
        show('ack', fn () => $handle($ada, 'ack'));
        show('unfinished', fn () => $ada->get()[0]->getMessage()->text);
        pause();
        show('claimed', fn () => $handle($bob, 'ack'));
        show('reject', fn () => $handle($bob, 'reject'));
        show('send', fn () => $send('four', new Symfony\Component\Messenger\Stamp\DelayStamp(100)));
        show('delayed', fn () => $handle($ada, 'ack'));
        show('left', fn () => [$ada->get(), $bob->get()]);
    },
];

if (isset($argv[2])) {
    $programs[$argv[2]]();
    exit;
}
// Debian's packages that the programs are in, by the first word of their names.
$packages = ['PHP' => 'php-redis', 'phpredis' => 'php-redis', 'Predis' => 'php-predis',
    'Laravel' => 'php-laravel-framework', 'Symfony' => 'php-symfony-cache'];
foreach (array_keys($programs) as $name) {
    $package = $packages[strtok($name, ' ')];
    $installed = shell_exec("dpkg-query -W -f '\${Version}' $package");
    preg_match('/^(\d+:)?([\d.]+)/', $installed, $version);
    echo "$name\t$version[2]\n";
}
