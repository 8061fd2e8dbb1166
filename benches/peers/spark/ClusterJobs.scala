// The jobs of examples/pagerank and examples/log-mining on two executor processes with one core
// each. Every job runs twice: the first pass compiles, the second is warm.
import java.lang.Long.remainderUnsigned
import org.apache.spark.{SparkConf, SparkContext}

object ClusterJobs {
  def pagerank(sc: SparkContext, edges: Long): String = {
    val pairs = sc.parallelize(0 until 4, 4).flatMap { p =>
      val random = new Jobs.Random(p + 1)
      val links = Iterator.fill((edges / 4).toInt) {
        (random.below(100000), remainderUnsigned(random.next(), 1L << random.below(17)))
      }
      links ++ Iterator.range(25000 * p, 25000 * (p + 1)).map(page => (page.toLong, -1L))
    }
    val links = pairs.groupByKey(4).mapValues(_.filter(_ >= 0).toArray).cache()
    var ranks = links.mapValues(_ => 1.0)
    for (_ <- 1 to 10) {
      val shares = links.join(ranks, 4).flatMap { case (page, (to, rank)) =>
        to.iterator.map((_, rank / to.length)) ++ Iterator((page, 0.0))
      }
      ranks = shares.reduceByKey(_ + _, 4).mapValues(0.85 * _ + 0.15)
    }
    val (page, rank) = ranks.collect().maxBy(_._2)
    links.unpersist()
    "best %d (%.3f)".formatLocal(java.util.Locale.ROOT, page, rank)
  }

  def logMining(sc: SparkContext, file: String): String = {
    val errors = sc.textFile(file, 16).filter(_.startsWith("ERROR\t")).cache()
    def times() = {
      val all = errors.filter(_.contains("HDFS")).map(_.split('\t')(1)).collect()
      s"${all.length}: ${all.head} to ${all.last}"
    }
    def worst() = {
      val counts = errors.map(line => (line.split('\t')(2), 1L)).reduceByKey(_ + _, 2)
      counts.collect().maxBy(_._2).productIterator.mkString(": ")
    }
    val mysql = errors.filter(_.contains("MySQL"))
    val answers = Seq[Any](errors.count(), mysql.count(), times(), times(), worst(), errors.count())
    errors.unpersist()
    answers.mkString(";")
  }

  def main(args: Array[String]): Unit = {
    val conf = new SparkConf().setMaster("local-cluster[2,1,2048]").setAppName("jobs")
    val sc = new SparkContext(conf.set("spark.executor.memory", "2g"))
    sc.setLogLevel("ERROR")
    // The driver is in this list too.
    while (sc.statusTracker.getExecutorInfos.length < 3) Thread.sleep(100)
    for (job <- Seq("pagerank", "log-mining"); _ <- 1 to 2) {
      println("begin")
      val result = if (job == "pagerank") pagerank(sc, args(0).toLong) else logMining(sc, args(1))
      println(s"end $job $result")
    }
    sc.stop()
  }
}
