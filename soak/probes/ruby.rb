# Programs of Ruby. See common.py for what they print, and where they wait.

PORT = Integer(ARGV[0])
URL = "redis://#{ENV["SERVER"]}:#{PORT}"
ITEMS = 100_000
PROGRAMS = {}
$stdout.sync = true
$paused = false

def program(name, &steps)
  PROGRAMS[name] = steps
end

# Prints a result. After a node was killed, failed calls are repeated until one fails for good.
def show(label)
  attempts = $paused ? 20 : 1
  attempt = 0
  begin
    result = yield.inspect
  rescue StandardError => error
    attempt += 1
    result = "#{error.class}: #{error.message}"
    sleep 0.1
    retry if attempt < attempts
  end
  $paused = false if attempt == attempts
  puts "REPEATED #{attempt}" if attempt.positive? && attempt < attempts
  puts "#{label}: #{result}"
end

# Waits until a node was killed.
def pause
  puts "PAUSE"
  $stdin.gets
  $paused = true
end

# Visits a web application of Rack with one browser.
def visit(app)
  require "rack/mock"
  cookie = nil
  lambda do
    headers = { "HTTP_COOKIE" => cookie.to_s, "REMOTE_ADDR" => "1.2.3.4" }
    page = Rack::MockRequest.new(app).get("/", headers)
    cookie = page["Set-Cookie"]&.split(";")&.first || cookie
    [page.status, page.body]
  end
end

def two_halves(label, call, before: 2, after: 2)
  before.times { show(label, &call) }
  pause
  after.times { show(label, &call) }
end

program "redis-rb" do
  require "redis"
  redis = Redis.new(url: URL)
  show("multi") { redis.multi { |it| it.set("a", 1); it.incr("a") } }
  pause
  show("multi") { redis.multi { |it| it.incr("a"); it.get("a") } }
  show("eval") { redis.eval("return redis.call('GET', KEYS[1])", keys: ["a"]) }
end

program "redis-rack" do
  require "redis-rack"
  count = lambda do |request|
    session = request["rack.session"]
    session["visits"] = (session["visits"] || 0) + 1
    [200, {}, [session["visits"].to_s]]
  end
  two_halves("visit", visit(Rack::Session::Redis.new(count, redis_server: URL)))
end

program "Rails cache" do
  require "active_support"
  require "active_support/core_ext"
  require "active_support/cache/redis_cache_store"
  fail_loudly = ->(**it) { raise it[:exception] }
  cache = ActiveSupport::Cache::RedisCacheStore.new(url: URL, error_handler: fail_loudly)
  show("fetch") { cache.fetch("page") { "made" } }
  show("write_multi") { cache.write_multi({ "a" => 1, "b" => 2 }, expires_in: 100).size }
  pause
  show("fetch") { cache.fetch("page") { "made again" } }
  show("read_multi") { cache.read_multi("a", "b", "none") }
  show("increment") { [cache.increment("n"), cache.increment("n", 4)] }
  show("unless_exist") { cache.write("a", 3, unless_exist: true) }
  show("delete_matched") { cache.delete_matched("a*") && "done" }
  show("read") { cache.read("a") }
end

program "rack-attack" do
  require "active_support"
  require "active_support/core_ext"
  require "active_support/cache/redis_cache_store"
  require "rack/attack"
  Rack::Attack.cache.store = ActiveSupport::Cache::RedisCacheStore.new(url: URL)
  Rack::Attack.throttle("ip", limit: 3, period: 360_000, &:ip)
  page = ->(_) { [200, {}, ["ok"]] }
  two_halves("visit", visit(Rack::Attack.new(page)))
end

program "rollout" do
  require "redis"
  require "rollout"
  rollout = Rollout.new(Redis.new(url: URL))
  show("activate") { rollout.activate(:chat) }
  pause
  show("active") { [rollout.active?(:chat), rollout.active?(:other)] }
  show("features") { rollout.features }
  show("percentage") { rollout.activate_percentage(:chat, 20); rollout.get(:chat).percentage }
end

program "Sidekiq" do
  require "sidekiq"
  require "sidekiq/api"
  Sidekiq.configure_client { |config| config.redis = { url: URL } }
  push = -> { Sidekiq::Client.push("class" => "Job", "args" => [1]).size }
  show("push", &push)
  pause
  uncertain = false
  show("push") do
    # A push that has failed with UNCERTAIN may be in the queue all the same.
    jobs = uncertain ? Sidekiq::Queue.new.to_a : []
    jobs.size < 2 ? push.call : jobs.first.jid.size
  rescue StandardError => error
    uncertain ||= !error.message.include?("TRYAGAIN")
    raise
  end
  show("size") { Sidekiq::Queue.new.size }
  show("pop") { Sidekiq.redis { |redis| redis.brpop("queue:default", 1).first } }
  show("stats") { Sidekiq::Stats.new.enqueued }
end

program "Sidekiq with Sentinel" do
  require "sidekiq/cli"
  require "timeout"
  Sidekiq.logger.level = :fatal
  sentinels = ENV["NODES"].split(",").map { |node| %i[host port].zip(node.split(":")).to_h }
  Sidekiq.redis = { url: "redis://programs", sentinels: sentinels, role: :master }
  done = Queue.new
  job = Class.new do
    include Sidekiq::Worker
    define_method(:perform) { |number| done << 2 * number }
  end
  Object.const_set(:Double, job)
  Sidekiq::Launcher.new(Sidekiq.options.merge!(queues: ["default"], concurrency: 2)).run
  work = -> { Double.perform_async(4) && Timeout.timeout(10) { done.pop } }
  two_halves("job", work)
end

program "Sidekiq at volume" do
  require "sidekiq"
  require "sidekiq/api"
  # The default of 5 s would make the result depend on the load of the machine.
  Sidekiq.configure_client { |config| config.redis = { url: URL, network_timeout: 60 } }
  jobs = { "class" => "Job", "args" => Array.new(ITEMS) { |number| [number] } }
  show("size") { Sidekiq::Queue.new.size }
  show("push_bulk()") { Sidekiq::Client.push_bulk(jobs).size }
  show("size") { Sidekiq::Queue.new.size }
  show("Queue#clear()") { Sidekiq::Queue.new.clear }
  show("size") { Sidekiq::Queue.new.size }
end

GEMS = { "redis-rb" => "redis", "Rails cache" => "activesupport", "Sidekiq" => "sidekiq" }.freeze

if ARGV[1]
  PROGRAMS.fetch(ARGV[1]).call
else
  PROGRAMS.each_key do |name|
    library = name.sub(/ (at volume|with Sentinel)$/, "")
    puts "#{name}\t#{Gem::Specification.find_by_name(GEMS.fetch(library, library)).version}"
  end
end
