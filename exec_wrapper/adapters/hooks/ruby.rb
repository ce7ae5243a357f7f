# Reseeds Ruby's random generator for every request. The adapter loads this file through RUBYOPT.
require "socket"

module SpareHook
  # Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one.
  SEED_BYTES = 37
  # See shim/preload/hooks.c.
  GET_REQUEST = 0x53500000
  SET_SYNCHRONOUS = GET_REQUEST + 1
  # The generators that were created outside a request and without a seed, with their numbers.
  UNSEEDED = ObjectSpace::WeakMap.new

  def self.call_shim(call)
    Process.getpriority(Process::PRIO_PROCESS, call)
  rescue Errno::ESRCH # The process runs without the shim.
    0
  end

  @request = call_shim(GET_REQUEST)
  @generator_count = 0

  def self.seed
    Random.urandom(SEED_BYTES).unpack1("H*").to_i(16)
  end

  # A later connection, such as the barrier probe, must not reseed: a thread may be drawing numbers just then.
  def self.reseed
    request = call_shim(GET_REQUEST)
    return if request == @request || request.zero?

    @request = request
    Random.srand(base = seed)
    UNSEEDED.each { |generator, number| generator.send(:initialize, base + number) unless generator.frozen? }
  end

  def self.seed_for(generator)
    UNSEEDED[generator] = (@generator_count += 1) if call_shim(GET_REQUEST).zero?
    seed
  end

  # A server may accept in native code, so the methods that use a generator look for a new request too.
  def self.reseeding(*names, visibility: :public)
    Module.new do
      names.each { |name| module_eval("#{visibility} def #{name}(...); SpareHook.reseed; super; end", __FILE__, __LINE__) }
    end
  end

  module UnicornWorker
    def process_client(*)
      SpareHook.call_shim(SET_SYNCHRONOUS)
      SpareHook.reseed
      super
    end
  end

  module Listener
    def accept(...)
      super.tap { SpareHook.reseed }
    end

    def accept_nonblock(...)
      super.tap { |connection| SpareHook.reseed unless connection == :wait_readable }
    end
  end

  # Ruby's own seeds include an address and a counter.
  module Generator
    def initialize(seed = SpareHook.seed_for(self))
      super(seed)
    end
  end

  # The library "mail" makes MIME boundaries and message ids from an object's id and a counter.
  module MailTags
    def random_tag
      Random.urandom(16).unpack1("H*")
    end
  end
end

TracePoint.trace(:end) do |point|
  next unless point.path.end_with?("/mail/mail.rb")

  point.self.singleton_class.prepend(SpareHook::MailTags)
  point.disable
end

TracePoint.trace(:end) do |point|
  next unless point.path.end_with?("/unicorn/http_server.rb") && point.self.name == "Unicorn::HttpServer"

  point.self.prepend(SpareHook::UnicornWorker)
  point.disable
end if File.basename($PROGRAM_NAME).match?(/unicorn|bundle/)

Object.include(SpareHook.reseeding(:rand, :srand, visibility: :private))
Kernel.singleton_class.prepend(SpareHook.reseeding(:rand, :srand))
Random.singleton_class.prepend(SpareHook.reseeding(:rand, :srand, :bytes, :random_number))
Random.prepend(SpareHook.reseeding(:rand, :bytes))
Array.prepend(SpareHook.reseeding(:sample, :shuffle, :shuffle!))
[TCPServer, UNIXServer, Socket].each { |listener| listener.prepend(SpareHook::Listener) }
Random.prepend(SpareHook::Generator)
Random.singleton_class.prepend(Module.new { define_method(:new_seed) { SpareHook.seed } })
srand(SpareHook.seed)
