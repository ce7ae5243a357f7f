# Reseeds Ruby's random generator for every request. The adapter loads this file through RUBYOPT.
require "socket"

module SpareHook
  # Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one.
  SEED_BYTES = 37
  PAGE = ENV.fetch("SPARE_SHIM_PAGE", File::NULL)

  def self.seed
    Random.urandom(SEED_BYTES).unpack1("H*").to_i(16)
  end

  # A later connection, such as the barrier probe, must not reseed: a thread may be drawing numbers just then.
  def self.reseed
    generation = File.binread(PAGE, 8)
    srand(seed) unless generation == @generation
    @generation = generation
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
    def initialize(seed = SpareHook.seed)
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

[TCPServer, UNIXServer, Socket].each { |listener| listener.prepend(SpareHook::Listener) }
Random.prepend(SpareHook::Generator)
Random.singleton_class.prepend(Module.new { define_method(:new_seed) { SpareHook.seed } })
srand(SpareHook.seed)
